"""A job that comes without a contract gets one, and keeps its arguments during a deploy."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import make_dataclass
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from quorate import JobFailed, Results, Task, Worker
from quorate.application.arguments.argument_fit import fit_of
from quorate.application.manifest import manifest_of
from quorate.clients.job_request_builder import job_request
from quorate.deploys.plan import plan_deploy
from quorate.testing import local_node
from quorate.wire.applications import DeployRequest
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import (
    PartialRefund,
    Refund,
    by_batch,
    by_days,
    by_order,
    by_user,
    declare,
    deploy,
    offline,
    taking,
    with_carrier,
)

__all__ = ["site"]  # a fixture

BODY = {"order": 1, "cents": 5}


async def refunds(site: Site, *releases: str) -> tuple[Task[Any], Task[Any]]:
    old, new = (declare(site.app(), taking(kind)) for kind in (Refund, PartialRefund))
    for release in releases:
        await deploy(old if release == "v1" else new, release)
    return old, new


@pytest.mark.parametrize("releases", [(), ("v1", "v2")])
async def test_a_new_field_reaches_the_release_that_reads_it(site: Site, releases: Any) -> None:
    old, new = await refunds(site, *releases)
    await site.start(old.app, release="v1")
    await site.start(new.app, release="v2", slots=1)
    for job in await site.app("caller").submit_many([("work", BODY)] * 20):
        assert await job.result(30) == BODY


@pytest.mark.parametrize("sender", ["step", "rule", "follow-up"])
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_job_that_the_cluster_starts_keeps_a_field(
    site: Site, sender: str, is_removed: bool
) -> None:
    seen = []

    async def release(name: str, kind: Any) -> Any:
        app = site.app()
        flow = app.workflow("refund")

        @flow.task(queue="first")
        async def body() -> Any:
            return BODY if kind is PartialRefund else {"order": 1}

        async def step(body: Any) -> None:
            seen.append(body)

        async def rule(event: str, body: Any) -> None:
            seen.append(body)

        step.__annotations__["body"] = rule.__annotations__["body"] = kind
        flow.task(after=body)(step)
        app.on("refund")(app.task("rule")(rule))
        follower, first = app.task("follower")(step), declare(app, by_days)
        await deploy(first, name)
        return app, flow, first, follower

    old, *_ = await release("v1", Refund)
    new, flow, first, follower = await release("v2", PartialRefund)
    if not is_removed:
        await site.start(old, release="v1", queues=["default"])
    await site.start(new, release="v2", queues=["first"])
    if sender == "step":
        await flow.submit()
    elif sender == "rule":
        await site.client.events.send("refund", BODY)
    else:
        await first.submit(on_success=follower.job(PartialRefund(1, 5)))
    await asyncio.sleep(3)
    if is_removed:
        await site.client.queues.pause("default")
        latest, *_ = await release("v3", Refund)
        await site.start(latest, release="v3")
    await site.start(new, release="v2")
    if is_removed:
        await site.client.queues.resume("default")
    await asyncio.sleep(3)
    assert seen == [PartialRefund(1, 5)]


async def test_a_rolled_back_release_gets_only_the_jobs_of_its_time(site: Site) -> None:
    old, new = await refunds(site, "v1", "v2")
    await site.client.queues.pause("default")
    before = await site.app("caller").submit_many([("work", BODY)] * 8)
    await asyncio.sleep(1)
    await deploy(old, "v1")
    after = await site.app("caller").submit_many([("work", BODY)] * 8)
    await site.start(old.app, release="v1", slots=20)
    await site.start(new.app, release="v2")
    await site.client.queues.resume("default")
    assert [await job.result(30) for job in before] == [BODY] * 8
    assert [await job.result(30) for job in after] == [{"order": 1}] * 8


async def test_a_field_is_recognized_by_its_whole_path(site: Site) -> None:
    def nesting(kind: Any) -> Task[Any]:
        body = make_dataclass("Body", [("refunds", dict[str, list[kind]])])
        return declare(site.app(), taking(body))

    await deploy(old := nesting(Refund), "v1")
    await deploy(nesting(PartialRefund), "v2")
    await site.start(old.app, release="v1")
    nested = await site.client.submit("work", {"refunds": {"a.b": [BODY]}})
    top_level = await site.client.submit("work", {"refunds": {}, "cents": 5})
    await top_level.result(10)
    await asyncio.sleep(3)
    assert await nested.status() == "pending"


async def test_a_field_that_no_release_reads_is_ignored(site: Site) -> None:
    old, _ = await refunds(site, "v1", "v2")
    await site.start(old.app, release="v1")
    job = await site.client.submit("work", {"order": 1, "extra": 2})
    assert await job.result(10) == {"order": 1}


async def test_a_webhook_still_runs_after_a_finished_rollback(site: Site) -> None:
    old, _ = await refunds(site, "v1", "v2", "v1")
    await site.start(old.app, release="v1")
    assert await (await site.client.submit("work", BODY)).result(10) == {"order": 1}


@pytest.mark.parametrize("sender", ["one", "batch", "key", "follow-up", "object by name"])
async def test_a_stored_job_waits_for_the_release_that_reads_its_field(
    site: Site, sender: str
) -> None:
    old, new = await refunds(site, "v2")
    outside = site.app("caller")
    if sender == "follow-up":
        follow_up = job_request("work", BODY, {})
        first = await outside.submit("command", {}, delay=60, on_failure=follow_up)
    elif sender == "batch":
        await outside.submit_many([("work", BODY)] * 20)
    elif sender == "object by name":
        await new.app.submit_many([("work", BODY)])
    else:
        await outside.submit("work", BODY, **({"key": "a"} if sender == "key" else {}))
    plan = await plan_deploy(old.app, site.client, release="v3")
    assert "cents" in next(each.text for each in plan.findings if each.severity == "error")
    await deploy(old, "v3")
    await site.start(old.app, release="v3")
    if sender == "follow-up":
        await first.cancel()
    await asyncio.sleep(5)
    assert not (await site.client.jobs.list(status="completed")).items
    shop = await site.client.apps.get("shop")
    assert shop.stranded
    assert not next(each for each in shop.releases if each.name == "v2").can_stop
    await site.start(new.app, release="v2")
    await asyncio.sleep(3)
    done = (await site.client.jobs.list(status="completed")).items
    assert len(done) == (20 if sender == "batch" else 1)
    assert await site.client.handle(done[0].job_id).result(1) == BODY


async def test_a_follow_up_of_an_old_caller_keeps_its_field(site: Site) -> None:
    old, new = await refunds(site, "v2", "v3")
    await deploy(old, "v4")
    await site.start(old.app, release="v4")
    first = await new.submit(PartialRefund(2), on_success=new.job(PartialRefund(1, 5)))
    await first.result(10)
    await asyncio.sleep(3)
    (waiting,) = (await site.client.jobs.list(status="pending")).items
    await site.start(new.app, release="v2")
    assert await site.client.handle(waiting.job_id).result(10) == BODY


async def test_a_positional_argument_from_http_keeps_its_name(site: Site) -> None:
    await deploy(declare(site.app(), by_days), "v1")
    job = await site.client.submit("work", 365)
    await deploy(new := declare(site.app(), by_batch), "v2")
    await site.start(new.app, release="v2")
    assert await job.result(10) == by_batch(days=365)


async def test_an_object_is_not_read_as_other_parameters_until_it_is_changed(site: Site) -> None:
    def report(filters: dict[str, int] | None = None) -> Any:
        return {"filters": filters}

    def limited(filters: dict[str, int] | None = None, limit: int = 10) -> Any:
        return {"filters": filters, "limit": limit}

    await deploy(declare(site.app(), report), "v1")
    job = await site.client.submit("work", {"limit": 500})
    await deploy(new := declare(site.app(), limited), "v2")
    await site.start(new.app, release="v2")
    await asyncio.sleep(5)
    assert await job.status() == "pending"
    await site.client.jobs.change(job.id, payload={"filters": {"limit": 500}, "limit": 3})
    assert await job.result(10) == {"filters": {"limit": 500}, "limit": 3}


@pytest.mark.parametrize("container", [list, Results])
async def test_a_step_needs_every_release_that_has_written_its_input(
    site: Site, container: Any
) -> None:
    seen = []

    async def release(name: str, field: str) -> tuple[Any, Any]:
        app, kind = site.app(), make_dataclass("Row", [(field, int | None, None)])
        flow = app.workflow("rows")

        async def make(item: int) -> Any:
            await asyncio.sleep(1)
            return kind(item)

        async def total(rows: Any) -> None:
            seen.append(rows if container is list else [row async for row in rows])

        make.__annotations__["return"] = kind
        total.__annotations__["rows"] = container[kind]
        make_task = app.task("make", queue="items")(make)
        made = flow.add(make_task, "make", each=[1, 2], max_parallel=1)
        flow.add(app.task("total")(total), "total", after=made)
        await deploy(declare(app, by_days), name)
        return app, flow

    old, flow = await release("v1", "cents")
    run = await flow.submit()
    worker = await site.start(old, release="v1", queues=["items"])
    await asyncio.sleep(0.5)
    await site.stop(worker)
    new, _ = await release("v2", "euros")
    await site.start(new, release="v2", queues=["items", "default"])
    await site.start(old, release="v1", queues=["default"])
    await asyncio.sleep(10)
    assert not seen
    await deploy(new.tasks["work"], "v2", "arguments:total")
    await run.wait(10)
    assert [row.euros for row in seen[0]] == [None, 2]


@pytest.mark.parametrize("has_old_worker", [False, True])
async def test_an_invalid_payload_fails_after_a_compatible_change(
    site: Site, has_old_worker: bool
) -> None:
    old, new = await refunds(site, "v1", "v2")
    if has_old_worker:
        await site.start(old.app, release="v1")
    await site.start(new.app, release="v2")
    with pytest.raises(JobFailed):
        await (await site.client.submit("work", {"order": "junk"})).result(30)


@pytest.mark.parametrize("other", ["earlier", "rolled back", "canary", "withdrawn canary"])
async def test_an_invalid_payload_waits_for_no_release_without_workers(
    site: Site, other: str
) -> None:
    current = declare(site.app(), with_carrier)
    rival = declare(site.app(), by_order)
    if other != "earlier":
        await deploy(current, "current")
    request = DeployRequest(manifest_of(rival.app, "other"), canary="canary" in other)
    await site.client.apps._deploy("shop", request)
    if other == "withdrawn canary":
        await site.client.apps.retire("shop", "other")
    await deploy(current, "current")
    await site.start(current.app, release="current")
    with pytest.raises(JobFailed):
        await (await site.client.submit("work", {"order_id": None})).result(5)


async def test_the_job_of_an_old_http_caller_goes_to_a_live_old_worker(site: Site) -> None:
    for release, function in ("v1", by_order), ("v2", with_carrier):
        task = declare(site.app(), function)
        await deploy(task, release)
        await site.start(task.app, release=release)
    await site.client.apps.retire("shop")
    assert await (await site.client.submit("work", 5)).result(5) == by_order(5)


async def test_a_job_that_its_own_contract_refuses_fails(site: Site) -> None:
    valid = {5}

    def check(value: int) -> int:
        if value not in valid:
            raise ValueError("expired")
        return value

    task = declare(site.app(), taking(Annotated[int, AfterValidator(check)]))
    await deploy(task, "v1")
    await deploy(task, "v2")
    job = await task.submit(5)
    valid.clear()
    await site.start(task.app, release="v2")
    with pytest.raises(JobFailed, match="expired"):
        await job.result(10)


async def test_a_call_by_name_of_a_declared_task_keeps_its_argument(site: Site) -> None:
    old = declare(site.app(), by_days).app
    await site.start(declare(site.app(), by_batch).app)
    for job in [await old.submit("work", 365), *await old.submit_many([("work", 365)])]:
        assert await job.result(10) == by_batch(days=365)


@pytest.mark.parametrize("rolls_back", [False, True])
async def test_an_encrypted_job_waits_for_its_reader(rolls_back: bool) -> None:
    async with (
        local_node(encryption_key=f"{'ab' * 32} red={'cd' * 32}") as url,
        AsyncExitStack() as stack,
    ):
        site = Site(url, stack)
        access = site.app("caller", (await site.client.access.init()).key).client.access
        key = (await access.create("red", "admin", tenant="red")).key
        await access.encrypt("red")
        old, new = (declare(site.app(key=key), taking(each)) for each in (Refund, PartialRefund))
        await deploy(old, "v1")
        await deploy(new, "v2")
        async with Worker(old.app, release="v1"):
            job = await old.app.client.submit("work", BODY)
            await asyncio.sleep(3)
            if rolls_back:
                await deploy(old, "v1")
                await asyncio.sleep(3)
            async with Worker(new.app, release="v2"):
                assert await job.result(10) == BODY
                await deploy(old, "v1")
                await old.submit(Refund(2), on_success=new.job(PartialRefund(3, 5)))
                await asyncio.sleep(3)
                done = (await old.app.client.jobs.list(status="completed")).items
                follow_up = max((each.job_id for each in done), key=int)
                assert await old.app.client.handle(follow_up).result(10) == {"order": 3, "cents": 5}


@pytest.mark.parametrize("repair", ["retry", "clone"])
async def test_a_repeated_run_of_a_declared_schedule_keeps_its_argument(
    site: Site, repair: str
) -> None:
    def failing(days: int = 30) -> None:
        raise ValueError("a bug")

    old, new = declare(site.app(), failing), declare(site.app(), by_batch)
    old.app.every("1h", id="nightly", payload=365)(old)
    await deploy(old, "v1")
    worker = await site.start(old.app, release="v1")
    await site.client.schedules.trigger("nightly")
    await asyncio.sleep(3)
    await site.stop(worker)
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    (dead,) = (await site.client.jobs.list(status="failed")).items
    job = await getattr(site.client.jobs, repair)(dead.job_id)
    assert await site.client.handle(job.id).result(10) == by_batch(days=365)


async def test_a_job_of_an_older_sdk_goes_to_the_code_that_reads_its_field(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    new, old = await refunds(site)
    worker = await site.start(old.app, release="v1")
    await site.start(new.app, release="v2")
    request = old.job(PartialRefund(1, 5))._without_contract()
    assert await (await site.client.submit_request(request)).result(10) == BODY
    await site.stop(worker)
    assert await (await site.client.submit_request(request)).result(10) == {"order": 1}
    assert "value.cents" in caplog.text


async def test_an_event_keeps_the_contract_of_its_arrival(site: Site) -> None:
    seen = []

    async def release(name: str, kind: Any) -> tuple[Any, Any]:
        async def refund(approval: Any) -> None:
            seen.append(approval)

        refund.__annotations__["approval"] = kind
        flow = (app := site.app()).workflow("refund")
        waits = [flow.wait("approval", event="approved"), flow.wait("money", event="paid")]
        flow.add(app.task("refund")(refund), "refund", after=waits)
        await deploy(declare(app, by_days), name)
        await site.start(app, release=name)
        return app, flow

    _, flow = await release("v1", PartialRefund)
    run = await flow.submit()
    await site.client.events.send("approved", BODY)
    await release("v2", Refund)
    await site.client.events.send("paid")
    await run.wait(10)
    assert seen == [PartialRefund(1, 5)]


async def test_an_earlier_release_writes_no_input_for_a_changed_step(site: Site) -> None:
    async def release(name: str, fields: list[str]) -> Any:
        app, kind = site.app(), make_dataclass("Row", [(each, int) for each in fields])

        async def make(item: int) -> Any:
            await asyncio.sleep(1)
            return kind(*[item] * len(fields))

        async def total(rows: Any) -> int:
            return len(rows)

        make.__annotations__["return"] = kind
        total.__annotations__["rows"] = list[kind]
        flow = app.workflow("rows")
        made = flow.add(app.task("make")(make), "make", each=[*range(8)])
        flow.add(app.task("total")(total), "total", after=made)
        await deploy(declare(app, by_days), name)
        await site.start(app, release=name, slots=2)
        return flow

    await release("v1", ["cents"])
    run = await (await release("v2", ["cents", "tax"])).submit()
    assert await run.result(30) == 8


async def test_a_waiting_run_follows_a_renamed_parameter(site: Site) -> None:
    for release, function in ("v1", by_user), ("v2", by_order):
        task = declare(site.app(), function)
        task.app.every("4s", id="nightly", payload=365)(task)
        await deploy(task, release)
        await asyncio.sleep(5)
    await site.start(task.app, release="v2")
    await asyncio.sleep(9)
    assert len((await site.client.jobs.list(status="completed")).items) >= 3


@pytest.mark.parametrize("change", ["optional", "named release"])
async def test_an_earlier_release_runs_the_steps_that_it_safely_can(
    site: Site, change: str
) -> None:
    async def first() -> int:
        return 5

    async def old(value: int) -> int:
        return value

    async def with_option(value: int, verbose: bool = False) -> int:
        return value

    async def wider(value: float) -> float:
        return value

    async def release(name: str, second: Any) -> Any:
        options: Any = {"release": "v1"} if change == "named release" else {}
        flow = (app := site.app()).workflow("pair")
        made = flow.add(app.task("first", **options)(first), "first")
        flow.add(app.task("second", **options)(second), "second", after=made)
        await deploy(declare(app, by_days), name)
        return app, flow

    app, flow = await release("v1", old)
    await release("v2", with_option if change == "optional" else wider)
    await site.start(app, release="v1")
    assert await (await flow.submit()).result(10) == 5


@pytest.mark.parametrize("loses_field", [False, True])
async def test_a_cached_result_that_does_not_fit_is_a_miss(site: Site, loses_field: bool) -> None:
    ids = []
    kinds = (PartialRefund, Refund) if loses_field else (Refund, PartialRefund)
    for release, kind in zip(("v1", "v2"), kinds, strict=True):
        function = taking(Any)
        function.__annotations__["return"] = kind
        task = declare(site.app(), function, cache="1h")
        await deploy(task, release)
        worker = await site.start(task.app, release=release)
        job = await task.submit(BODY)
        await job.result(10)
        await asyncio.sleep(2)
        assert (await site.client.submit("work", BODY, cache="1h")).id == job.id
        ids.append(job.id)
        await site.stop(worker)
    assert (ids[0] != ids[1]) == loses_field


@pytest.mark.parametrize("loses_field", [False, True])
async def test_the_plan_compares_the_items_of_results(site: Site, loses_field: bool) -> None:
    def release(kind: Any) -> tuple[Any, Any]:
        app = site.app()
        flow = app.workflow("rows")

        async def total(made: Any) -> int:
            return len(made)

        total.__annotations__["made"] = Results[dict[str, kind]] | None
        made = flow.add(declare(app, taking(Any)), "made", each=[{"first": BODY}])
        flow.task(after=flow.wait("pause", event="go", timeout="1h", after=made))(total)
        return app, flow

    old, flow = release(PartialRefund if loses_field else Refund)
    await deploy(old.tasks["work"], "v1")
    worker = await site.start(old, release="v1")
    run = await flow.submit()
    await asyncio.sleep(2)
    await site.stop(worker)
    new, _ = release(Refund if loses_field else PartialRefund)
    assert bool((await plan_deploy(new, site.client, release="v2")).affected) == loses_field
    if not loses_field:
        await deploy(new.tasks["work"], "v2")
        await site.start(new, release="v2")
        await site.client.events.send("go", 1)
        assert await run.result(10)


def taking_second(kind: Any, first: Any = int) -> Any:
    def work(first: Any = None, value: Any = None) -> Any:
        return [first, value]

    work.__annotations__.update(first=first | None, value=kind)
    return work


@pytest.mark.parametrize("kind", [PartialRefund, dict, Any])
@pytest.mark.parametrize("first", [int, dict])
async def test_a_lone_object_keeps_its_parameter(site: Site, kind: Any, first: Any) -> None:
    await deploy(declare(site.app(), taking(kind)), "v1")
    job = await site.client.submit("work", BODY)
    await site.client.schedules.create("work", "0 3 1 7 *", payload=BODY, id="outside")
    new = declare(site.app(), taking_second(kind, first))
    plan = await plan_deploy(new.app, site.client, release="v2")
    errors = {each.id for each in plan.findings if each.severity == "error"}
    assert "arguments:work" not in errors
    assert "schedule:outside" in errors  # Its next jobs would count as written for the new code.
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    assert await job.result(10) == [None, BODY]


@pytest.mark.parametrize(
    ("old", "new", "payload"),
    [
        (dict, dict, b'{"value":{"order":1}}'),
        (dict, dict, b'{"first":1,"order":2}'),
        (int, Any, b'{"value":1,"order":2}'),
        (dict, int, b'{"order":1}'),
    ],
)
def test_an_ambiguous_or_invalid_object_gets_no_name(old: Any, new: Any, payload: bytes) -> None:
    fit = fit_of(offline(taking_second(new)), payload, offline(taking(old))._contract.assigned)
    assert fit.problem
    assert fit.payload == payload


def test_a_moved_object_does_not_fit_code_that_drops_its_field() -> None:
    contract = offline(taking(PartialRefund))._contract.assigned
    fit = fit_of(offline(taking_second(Refund)), b'{"order":1,"cents":5}', contract)
    assert fit.problem == "the code would drop the field `value.cents`"
