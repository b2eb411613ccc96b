"""`apps deploy` and `apps retire`: the operator chooses the current release, not the workers."""

import asyncio
import sys
import types

import pytest

from quorate import Client, Conflict, Context
from quorate.cli import main
from quorate.deploys.deploying import deploy
from quorate.errors import AccessDenied, NotFound, ResultTimeout
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


async def states(site: Site) -> dict[str, str]:
    return {each.name: each.state for each in (await site.client.apps.get("shop")).releases}


async def test_after_a_deploy_no_worker_changes_a_definition(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = site.ticking("one", payload=1), site.ticking("two", payload=2)
    two.on("paid", id="rule")(site.task(two, "bill", "bill"))
    await site.start(one, release="1")
    await deploy(two, site.client, release="2")
    assert await site.release() == "2"
    await site.client.transport.request("PATCH", "/v1/schedules/cleanup", body=b'{"priority":7}')
    await site.stop(await site.start(two, release="2", queues=["default", "host-1"]))
    await site.start(site.app(), release="laptop")
    await asyncio.sleep(20)
    assert await states(site) == {"laptop": "undeployed", "2": "current", "1": "earlier"}
    schedule = await site.client.schedules.get("cleanup")
    assert (schedule.payload, schedule.priority) == (2, 7)
    assert [each.name for each in await site.client.rules.list()] == ["rule"]
    assert "release laptop has not been deployed" in caplog.text


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("1 2 3", "earlier earlier current"),
        ("1 2 3 1", "current retired retired"),
        ("1 2 1 3", "earlier retired current"),
        ("1 2 3 1 2", "earlier current retired"),
        ("1?", "canary"),
        ("1? 2", "earlier current"),
        ("1 1?", "current"),
        ("1 2? 1", "current canary"),
        ("1 2? 3", "earlier earlier current"),
        ("1 2? 3? 2", "earlier current earlier"),
        ("1 2 3? 1", "current retired retired"),
    ],
)
async def test_the_states_after_deploys_and_canaries(
    site: Site, history: str, expected: str
) -> None:
    for step in history.split():
        await deploy(site.app(), site.client, release=step[0], canary=step.endswith("?"))
    assert [state for _, state in sorted((await states(site)).items())] == expected.split()


async def test_a_canary_gets_jobs_and_changes_no_definition(site: Site) -> None:
    one, two = site.ticking("one", payload=1), site.ticking("two", payload=2)
    await site.start(one, release="1")
    await deploy(two, site.client, release="2", canary=True)
    await site.start(two, release="2")
    assert {*await site.during(5)} == {("one", 1)}
    for _ in range(4):
        await (await one.tasks["cleanup"].submit(0)).result(5)
    assert {("one", 0), ("two", 0)} <= {*site.ran}


async def test_decisions_that_make_no_sense_are_refused(site: Site) -> None:
    app, apps = site.app(), site.client.apps
    await site.start(app, release="1")
    with pytest.raises(Conflict, match="still follows its workers"):
        await apps.retire("shop")
    await apps.pin("shop")
    assert (await deploy(app, site.client, release="1")).pinned is None
    with pytest.raises(Conflict, match="is current"):
        await apps.retire("shop", "1")
    with pytest.raises(Conflict, match="has no pin"):
        await apps.pin("shop")
    for method in (apps.retire, apps.wait_drained):
        with pytest.raises(NotFound):
            await method("shop", "9")


async def test_a_rollback_can_let_work_wait_and_the_retired_release_drains(site: Site) -> None:
    one, two = site.with_tasks("ship"), site.with_tasks("ship", "refund")
    for release, app in (("1", one), ("2", two)):
        await deploy(app, site.client, release=release)
        await site.start(app, release=release)
    await two.tasks["refund"].submit(delay=20)
    await two.tasks["ship"].submit(delay=30, release="2")
    with pytest.raises(Conflict, match="jobs:refund"):
        await deploy(one, site.client, release="3")
    with pytest.raises(Conflict, match="jobs:refund"):
        await deploy(one, site.client, release="1")
    retired, _ = (await deploy(one, site.client, release="1", let_wait=True)).releases
    assert sorted(retired.needed_by) == [
        "1 job of refund, whose task or queue the current release lacks",
        "1 job of ship submitted for this release",
    ]
    with pytest.raises(ResultTimeout, match="release 2 is still needed by 1 job"):
        await site.client.apps.wait_drained("shop", timeout=1)
    await site.client.apps.wait_drained("shop")
    assert site.ran == ["refund", "ship"]


async def test_a_sleeping_function_needs_its_release_until_the_current_one_resumes_it(
    site: Site,
) -> None:
    app = site.app()

    @app.task()
    async def remind(ctx: Context) -> None:
        await ctx.event("paid", timeout="1d")

    await site.start(app, release="1")
    await remind.submit()
    await asyncio.sleep(70)  # The function leaves its worker after a minute.
    await deploy(app, site.client, release="2")
    assert "before sleeping" in str((await site.client.apps.get("shop")).releases[1].needed_by)
    await site.start(app, release="2")
    await site.client.apps.retire("shop")
    await site.client.apps.wait_drained("shop", timeout=20)


async def test_a_misfit_reaches_the_retired_release_beside_split_pools(site: Site) -> None:
    old, whole, pool = site.app(), site.with_tasks("ship", "encode"), site.with_tasks("ship")

    @old.task()
    async def ship(value: int, carrier: str) -> str:
        return carrier

    await site.start(old, release="1")
    await deploy(whole, site.client, release="2", accept=["callers:ship", "results:ship"])
    await site.start(pool, release="2")
    await site.client.apps.retire("shop")
    assert await (await ship.submit(1, "air")).result(10) == "air"


async def test_all_pools_of_the_deployed_release_are_current(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    whole = site.ticking("mail", max_retries=7)
    site.task(whole, "encode", "video")
    video = site.with_tasks("encode")
    video.every("2s", id="extra")(video.tasks["encode"])
    await deploy(whole, site.client, release="1")
    await site.start(site.ticking("mail", max_retries=7), release="1", queues=["default", "host"])
    await site.start(video, release="1")
    assert {*await site.during(5)} == {"mail"}
    await (await whole.tasks["encode"].submit()).result(5)
    job = await site.client.submit("cleanup", queue="host")
    assert (await site.client.jobs.get(job.id)).max_retries == 7
    assert "did not include the schedule extra" in caplog.text


async def test_a_tenants_operator_deploys_and_the_audit_trail_records_it(site: Site) -> None:
    async with Client(site.url, key=(await site.client.access.init()).key) as admin:
        worker = (await admin.access.create("w", "worker", tenant="red")).key
        operator = (await admin.access.create("ci", "operator", tenant="red")).key
        app, client = site.ticking("red", key=worker), site.app("caller", operator).client
        with pytest.raises(AccessDenied):
            await deploy(app, app.client, release="1")
        await deploy(app, client, release="1")
        await deploy(app, client, release="2", canary=True)
        await client.apps.retire("shop", "2")
        await site.start(app, release="1")
        assert (await site.during(5))["red"] >= 2
        trail = (await admin.transport.request("GET", "/v1/audit")).body.decode()
        assert all(word in trail for word in ("deploy", "canary", "retire", "release 2"))


async def test_the_commands(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = types.ModuleType("releases")
    code.one, code.two = site.with_tasks("ship"), site.app()
    monkeypatch.setitem(sys.modules, "releases", code)
    monkeypatch.setenv("QUORATE_NODES", site.url)

    async def check(line: str, exit_code: int, text: str) -> None:
        result = await asyncio.to_thread(main, ["apps", *line.split(), "--no-json"])
        assert text in "".join(capsys.readouterr())
        assert result == exit_code

    await check("deploy releases:one --release 1", 0, "Release 1 of shop is current.")
    await check("deploy releases:one --release 1", 0, "Release 1 has no worker.")
    await site.start(code.one, release="1")
    await code.one.tasks["ship"].submit(delay=20)
    await check("deploy releases:two --release 2", 1, "the command with --let-wait")
    assert await states(site) == {"1": "current"}
    await check("deploy releases:two --release 2 --canary --let-wait", 0, "is a canary")
    accept = "--accept jobs:ship --accept callers:ship"
    await check(f"deploy releases:two --release 2 {accept}", 0, "Release 2 of shop is current.")
    await check("plan releases:two --release 3", 0, "No further stored work is incompatible")
    await check("show shop", 0, "Release 1 (earlier, 1 worker) is still needed by:\n  1 job")
    await check("retire shop --wait 1s", 1, "still needed by 1 job of ship")
    await check("retire shop 1 --wait 2m", 0, "Its workers can stop.")
