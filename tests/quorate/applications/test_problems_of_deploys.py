"""The list of problems names what a change of version has stopped or stranded."""

import asyncio
from typing import Any

import pytest

from cluster.services.applications import keeper
from cluster.services.problems import releases, waiting_jobs
from quorate import Scheduler
from quorate.cli import main
from quorate.deploys.deploying import deploy
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


async def kinds(site: Site, after_s: float = 2) -> list[str]:
    await asyncio.sleep(after_s)
    return [each.kind for each in await site.client.problems.list(notices=True)]


async def test_definitions_that_a_worker_stopped(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["problems", "--nodes", site.url, "--no-json", "--check"]
    old = site.ticking("old")

    @old.on("paid", id="billing")
    @old.task()
    async def bill(event: str, body: object) -> None: ...

    await site.start(old, release="1")
    assert await asyncio.to_thread(main, argv) == 0
    await site.start(site.app(), release="2")
    assert await kinds(site) == ["schedule_stopped", "rule_stopped"]
    assert await asyncio.to_thread(main, argv) == 1
    assert "`quorate schedules delete cleanup`" in capsys.readouterr().out
    await site.client.schedules.delete("cleanup")
    assert await kinds(site) == ["rule_stopped"]
    await site.start(site.app(), release="3")
    assert await kinds(site) == []


async def test_a_pin_is_listed_while_a_newer_release_has_workers(site: Site) -> None:
    await site.start(site.app(), release="1")
    await site.client.apps.pin("shop")
    assert await kinds(site) == []
    newer = await site.start(site.app(), release="2")
    assert await kinds(site) == ["release_held_back"]
    await site.stop(newer)
    assert await kinds(site) == []


async def test_stranded_work_has_one_entry(site: Site) -> None:
    await site.stop(await site.start(site.with_tasks("old"), release="1"))
    job = await site.client.submit("old")
    await site.start(site.with_tasks("new"), release="2")
    assert await kinds(site, 90) == ["work_stranded"]
    await job.cancel()
    assert await kinds(site) == []


async def test_a_deploy_may_precede_its_workers(site: Site) -> None:
    await deploy(site.app(), site.client, release="1")
    await site.start(site.app(), release="1")
    await deploy(site.ticking("new"), site.client, release="2")
    assert await kinds(site, 20) == []
    assert await kinds(site, 20) == ["no_worker"]
    await site.start(site.ticking("new"), release="2")
    assert await kinds(site) == []


async def apply_fix(site: Site, kind: str) -> str:
    """Runs the command that the only problem names, and returns the problem's text."""
    assert await kinds(site, 40) == [kind]
    (problem,) = await site.client.problems.list(notices=True)
    assert len(await site.client.problems.list()) == (kind == "workers_retired")
    check = ["problems", "--nodes", site.url, "--check"]
    assert await asyncio.to_thread(main, check) == (kind == "workers_retired")
    assert await asyncio.to_thread(main, [*check, "--strict"]) == 1
    _, *argv = problem.fix.split("`")[1].split()
    assert await asyncio.to_thread(main, [*argv, "--nodes", site.url]) == 0
    assert await kinds(site) == []
    return problem.text


@pytest.mark.parametrize(
    ("settings", "difference"),
    [
        ({"cron": "0 4 1 7 *"}, "differs from its workers in the schedule sync"),
        ({"timezone": "Europe/Berlin"}, "differs from its workers in the schedule sync"),
        ({"event": "refunded"}, "differs from its workers in the rule bill"),
        ({"retries": 9}, "differs from its workers in the schedule sync, the task sync"),
        ({"ids": ["sync", "billing"]}, "did not include the schedule billing"),
        ({"ids": []}, "includes the schedule sync, which no worker declares"),
    ],
)
async def test_workers_with_other_settings_than_the_deploy(
    site: Site, caplog: pytest.LogCaptureFixture, settings: dict[str, Any], difference: str
) -> None:
    def code(**given: Any) -> Scheduler:
        app = site.app()
        task = site.task(app, "sync", "sync", max_retries=given.get("retries", 1))
        app.on(given.get("event", "paid"), id="bill")(site.task(app, "bill", "bill"))
        for name in given.get("ids", ["sync"]):
            timezone = given.get("timezone", "UTC")
            app.cron(given.get("cron", "0 3 1 7 *"), id=name, timezone=timezone)(task)
        return app

    await deploy(code(), site.client, release="1")
    await site.start(code(**settings), release="1")
    assert difference in caplog.text
    assert difference in await apply_fix(site, "definitions_differ")


async def test_split_pools_and_pools_at_zero_are_no_problem(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (releases, waiting_jobs):
        monkeypatch.setattr(module, "ROLLOUT_MS", 3_000)
    monkeypatch.setattr(keeper, "ALERT_AFTER_MS", 3_000)
    monkeypatch.setattr(keeper, "SLOW_ROUND_MS", 1_000)

    def code(*names: str) -> Scheduler:
        app = site.with_tasks(*names)
        for name in names:
            app.cron("0 3 1 7 *", id=name)(app.tasks[name])
        return app

    await site.start(code("mail", "video"), release="1")
    await deploy(code("mail", "video"), site.client, release="2")
    for name in ("mail", "video"):
        await site.start(code(name), release="2")
        assert await kinds(site, 12) == []
    await site.client.apps.retire("shop")
    while site.workers:
        await site.stop(site.workers[-1])
        assert await kinds(site, 12) == []
    assert "the deploy of release" not in caplog.text


async def test_workers_that_lack_the_deployed_release(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    app = site.with_tasks("ship")
    first = await site.start(app)
    await asyncio.sleep(1)
    await deploy(app, site.client, release="4f2c")
    assert await kinds(site, 40) == []  # The rollout may be slow.
    await site.start(app)
    await site.stop(first)
    assert await kinds(site, 40) == ["workers_lack_release"]
    assert "this worker has no release, but the application was deployed as" in caplog.text
    await site.start(app, release="4f2c")
    assert await kinds(site) == []


@pytest.mark.parametrize("kind", ["workers_retired", "release_not_promoted"])
async def test_a_rollback_by_the_platform(site: Site, kind: str) -> None:
    app = site.with_tasks("ship")
    for release in ("1", "2"):
        await deploy(app, site.client, release=release)
    await site.stop(await site.start(app, release="2"))
    if kind == "workers_retired":
        await site.client.apps.retire("shop")
    await site.start(app, release="1")
    await apply_fix(site, kind)
    await (await app.tasks["ship"].submit()).result(5)


async def test_a_slow_rollout_beside_a_withdrawn_canary(site: Site) -> None:
    app = site.with_tasks("ship")
    await deploy(app, site.client, release="1")
    await site.start(app, release="1")
    await deploy(app, site.client, release="2", canary=True)
    canary = await site.start(app, release="2")
    await site.client.apps.retire("shop", "2")
    await deploy(app, site.client, release="3")
    assert await kinds(site, 40) == []
    await site.stop(canary)
    await site.start(app, release="2")
    assert await kinds(site, 40) == []


async def test_a_slow_rollback_is_a_problem_only_if_jobs_wait(site: Site) -> None:
    app = site.with_tasks("ship")
    for release in ("1", "2"):
        await deploy(app, site.client, release=release)
    await site.start(app, release="2")
    await asyncio.sleep(1)
    await deploy(app, site.client, release="1")
    assert await kinds(site, 40) == []
    await app.tasks["ship"].submit()
    assert await kinds(site, 40) == ["work_stranded"]
