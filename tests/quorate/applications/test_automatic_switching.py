"""Without `apps deploy`, restarts, crash loops and second pools lose no work."""

import asyncio
import json
from typing import Any

import pytest

from quorate import Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.errors import PayloadTooLarge
from quorate.wire.applications import VERSION_LABEL
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


def with_rule(site: Site, app: Scheduler, rule_id: str = "rule") -> Scheduler:
    @app.on("paid", id=rule_id)
    @app.task()
    async def bill(event: str, body: Any) -> None:
        site.ran.append("bill")

    return app


async def rules(site: Site) -> list[str]:
    return [each.name for each in await site.client.rules.list()]


async def test_restarting_the_last_worker_of_a_version_loses_no_event(site: Site) -> None:
    two = with_rule(site, site.app())
    await site.start(site.app(), release="1")
    await site.stop(await site.start(two, release="2"))
    for _ in range(10):
        await site.client.events.send("paid")
        await asyncio.sleep(2)
    await site.start(two, release="2")
    await asyncio.sleep(2)
    assert site.ran == ["bill"] * 10


@pytest.mark.parametrize("ending", ["pin", "time", "next release", "deploy"])
async def test_the_rule_of_a_withdrawn_version_ends(
    site: Site, ending: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start(site.app(), release="1")
    await site.stop(await site.start(with_rule(site, site.app()), release="2"))
    await asyncio.sleep(3)
    assert (await site.release(), await rules(site)) == ("1", ["rule"])
    if ending == "pin":
        await site.client.apps.pin("shop")
    elif ending == "time":
        monkeypatch.setattr("cluster.actors.applications.live_versions.RULES_KEPT_MS", 3_000)
    elif ending == "deploy":
        await deploy(site.app(), site.client, release="1")
    else:
        await site.start(site.app(), release="3")
    await asyncio.sleep(3)
    assert not await rules(site)
    assert "has stopped the rule rule" in caplog.text


async def test_a_renamed_rule_does_not_apply_twice_after_a_rollback(site: Site) -> None:
    await site.start(with_rule(site, site.app(), "old"), release="1")
    await site.stop(await site.start(with_rule(site, site.app(), "new"), release="2"))
    await asyncio.sleep(3)
    assert await rules(site) == ["old"]


@pytest.mark.parametrize("release", ["1", None])
async def test_a_second_pool_or_a_laptop_removes_nothing(
    site: Site, release: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start(with_rule(site, site.ticking("tick")), release="1")
    without = site.app()
    site.task(without, "cleanup", "tick")
    await site.start(without, release=release)
    await site.client.events.send("paid")
    await asyncio.sleep(7)
    assert site.ran.count("bill") == 1 and site.ran.count("tick") >= 3
    assert "does not declare the schedule cleanup, the rule rule" in caplog.text


@pytest.mark.parametrize("release", ["1", None])
async def test_two_modules_keep_their_definitions_through_restarts(
    site: Site, release: str | None
) -> None:
    mail, video = with_rule(site, site.ticking("mail", max_retries=7)), site.app()
    video.every("2s")(site.task(video, "encode", "video"))
    workers = {app: await site.start(app, release=release) for app in (mail, video)}
    for app in (video, mail):
        await site.stop(workers[app])
        await asyncio.sleep(10)
        assert await rules(site) == ["rule"]
        workers[app] = await site.start(app, release=release)
        assert {*await site.during(5)} == {"mail", "video"}
    await site.stop(workers[mail])
    await asyncio.sleep(65)
    assert not await rules(site)
    await site.start(mail, release=release)
    assert {*await site.during(5)} == {"mail", "video"}
    assert not (await site.client.apps.get("shop")).stranded
    job = await site.client.submit("cleanup")
    assert (await site.client.jobs.get(job.id)).max_retries == 7


def pool(site: Site, *scheduled: str) -> Scheduler:
    app = site.app()
    site.task(app, "shared", "shared")
    for name in scheduled:
        app.every("2s")(site.task(app, name, name))
    return app


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("mail_release", ["3", "4", None])
async def test_pools_move_to_a_new_release_one_at_a_time(
    site: Site, order: int, mail_release: str | None
) -> None:
    mail, video = with_rule(site, pool(site, "mail")), pool(site, "video", "removed")
    workers = {app: await site.start(app, release="1") for app in (mail, video)[::order]}
    for release in ("2", "3"):
        await site.start(pool(site, "video"), release=release)
        await asyncio.sleep(3)
        assert {*await site.during(5)} == {"mail", "video"}
        await site.client.events.send("paid")
        await asyncio.sleep(2)
        assert "bill" in site.ran
    if mail_release:
        await site.start(pool(site, "mail"), release=mail_release)
    else:
        await site.stop(workers[mail])
    await asyncio.sleep(3 if mail_release else 65)
    assert not await rules(site)
    assert {*await site.during(5)} == ({"mail", "video"} if mail_release else {"video"})


async def test_the_pool_of_an_earlier_release_keeps_no_removed_schedule(site: Site) -> None:
    for name in ("mail", "video"):
        app = pool(site, name)
        app.every("2s")(app.tasks["shared"])
        await site.start(app, release="1")
    await site.start(pool(site, "video"), release="2")
    await asyncio.sleep(3)
    assert {*await site.during(5)} == {"mail", "video"}


async def test_a_crash_loop_does_not_stop_a_schedule(site: Site) -> None:
    one, two = site.app(), site.app()
    for app, interval in ((one, "20s"), (two, "25s")):
        app.every(interval)(site.task(app, "cleanup", "tick"))
    await site.start(one, release="1")
    for _ in range(14):
        worker = await site.start(two, release="2")
        await asyncio.sleep(3)
        await site.stop(worker)
        await asyncio.sleep(3)
    app_view = await site.client.apps.get("shop")
    assert len(site.ran) >= 2 and len(app_view.deploys) <= 9
    await site.start(two, release="2")
    await asyncio.sleep(32)
    assert await site.release() == "2"


async def test_a_lost_worker_counts_as_a_crash_and_its_attempts_as_failures(site: Site) -> None:
    async def post(path: str, body: Any) -> Any:
        text = json.dumps(body).encode()
        return (await site.client.transport.request("POST", path, body=text)).json()

    announced = await post("/v1/apps/shop/versions", {"manifest": {"tasks": {"ship": {}}}})
    labels = {VERSION_LABEL: announced["label"]}
    worker = await post("/v1/workers", {"tasks": ["ship"], "labels": labels, "speaks": []})
    await site.client.submit("ship")
    await post(f"/v1/workers/{worker['worker_id']}/poll", {})
    await asyncio.sleep(90)
    (version,) = (await site.client.apps.get("shop")).versions
    assert (version.crashes, version.failure_rate) == (1, 1.0)


async def test_old_tasks_and_ranks_outlast_many_releases(site: Site) -> None:
    first, later = site.app(), site.app()
    await site.task(first, "remind", "remind").submit(delay="30d")
    await site.stop(await site.start(first, release="0"))
    for release in range(1, 15):
        await site.stop(await site.start(later, release=str(release)))
    await site.start(later, release="15")
    app = await site.client.apps.get("shop")
    assert "1" not in {each.release for each in app.versions}
    assert app.stranded and (await plan_deploy(later, site.client)).already_unfit
    await site.start(later, release="1")
    assert await site.release() == "15"


async def test_a_manifest_has_one_size_limit(site: Site) -> None:
    def release(schedules: int) -> Scheduler:
        app = site.app()
        task = site.task(app, "report", "report")
        for number in range(schedules):
            app.every("1h", id=f"report-{number}", payload="x" * 200_000)(task)
        return app

    await site.start(release(20))
    await deploy(release(20), site.client, release="2")
    with pytest.raises(PayloadTooLarge, match="4,194,304"):
        await deploy(release(22), site.client, release="3")
