"""A task whose result is refused stops instead of failing, if its failure would start undos. So
does a function whose `ctx.call` has a refused argument. No effect is repeated."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest

from quorate import Context, EndedJob, Scheduler
from quorate.errors import PayloadInvalid, QuorateError
from quorate.testing import eager, replay_jobs
from tests.quorate.durable.shop_releases import Shop, open_shop

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)
NOON_TEXT = "2030-05-01T12:00:00Z"
HOST = IPv4Address(7)  # It needs an annotation.
HOST_TEXT = "0.0.0.7"
LARGE = "x" * 100_000


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


def new_app(shop: Shop) -> Scheduler:
    app = Scheduler(shop.site.url, name="shop")
    shop.site._stack.push_async_callback(app.close)
    return app


def charging(shop: Shop, value: Any, returns: Any, *, is_durable: bool = False) -> Any:
    async def charge():
        shop.done.append("charge")
        return value

    async def charge_after_step(ctx: Context):
        await shop.step("authorise", "void")
        return await charge()

    function = charge_after_step if is_durable else charge
    function.__annotations__["return"] = returns
    return function


def caller(shop: Shop, value: Any, returns: Any = Any, **options: Any) -> Scheduler:
    app = new_app(shop)
    charge = app.task(name="charge")(charging(shop, value, returns, **options))

    @charge.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    @app.task()
    async def order(ctx: Context) -> str:
        await shop.step("reserve", "release")
        return repr(await ctx.call("charge", charge))

    return app


async def deploy(shop: Shop, app: Scheduler, **options: Any) -> Scheduler:
    await shop.stop()
    shop._releases += 1
    await shop.site.start(app, release=str(shop._releases), **options)
    await asyncio.sleep(3)
    return app


async def begin(shop: Shop, app: Scheduler) -> None:
    await deploy(shop, app)
    shop.job = await app.submit("order")
    await asyncio.sleep(30)  # The stopped job is tried again meanwhile.


async def stopped(shop: Shop, name: str = "charge") -> Any:
    (job,) = [each async for each in shop.jobs.iterate(name=name)]
    assert (job.status, job.error_type, job.failures) == ("pending", "ReplayDiverged", 0)
    return job


@pytest.mark.parametrize(
    ("value", "before", "after", "result"),
    [
        (HOST, Any, IPv4Address, HOST),
        (HOST, Any, str, HOST_TEXT),
        ({"at": HOST}, dict, dict[str, IPv4Address], {"at": HOST}),
        (object(), Any, None, None),
        pytest.param("x" * (5 << 20), str, None, None, id="too large"),
    ],
)
async def test_a_called_task_waits_for_its_annotation(
    shop: Shop, value: Any, before: Any, after: Any, result: Any
) -> None:
    await begin(shop, caller(shop, value, before))
    job = await stopped(shop)
    assert f"`-> {getattr(after, '__name__', after)}" in job.error_message and job.attempt > 1
    for returns, verdict in (before, "stops"), (after, "resumes"):
        (replay,) = await replay_jobs(caller(shop, value, returns), name="charge")
        assert replay.verdict == verdict
    await deploy(shop, caller(shop, value, after))
    assert await shop.job.result(timeout=60) == repr(result)
    assert shop.done == ["reserve", "charge"]


async def test_a_called_function_is_not_replayed_for_its_result(shop: Shop) -> None:
    await begin(shop, caller(shop, HOST, is_durable=True))
    await stopped(shop)
    await deploy(shop, caller(shop, HOST, IPv4Address, is_durable=True))
    assert await shop.job.result(timeout=60) == repr(HOST)
    assert shop.done == ["reserve", "authorise", "charge"]


async def test_an_operator_accepts_the_json(shop: Shop) -> None:
    await begin(shop, caller(shop, HOST))
    await shop.jobs.retry((await stopped(shop)).job_id, accept_changes=True, confirm="yes")
    assert await shop.job.result(timeout=60) == repr(HOST_TEXT)
    assert shop.done == ["reserve", "charge"]


async def test_only_an_operator_repeats_a_task_whose_result_is_lost(shop: Shop) -> None:
    await begin(shop, caller(shop, object()))
    await deploy(shop, caller(shop, "c-1", str))
    assert shop.done == ["reserve", "charge"]
    await shop.jobs.retry((await stopped(shop)).job_id, accept_changes=True, confirm="yes")
    assert await shop.job.result(timeout=60) == "'c-1'"
    assert shop.done == ["reserve", "charge", "charge"]


async def test_a_refused_checkpoint_neither_undoes_nor_repeats_work(shop: Shop) -> None:
    def release(key: Any) -> Scheduler:
        app = new_app(shop)

        @app.task()
        async def charge(ctx: Context) -> None:
            for number in range(len(ctx.last_checkpoint or {}), 2):
                shop.done.append(f"charge {number}")
                ctx.checkpoint({key(each): True for each in range(number + 1)})

        @app.task()
        async def order(ctx: Context) -> None:
            await shop.step("reserve", "release")
            await ctx.call("charge", charge)

        return app

    await begin(shop, release(IPv4Address))
    job = await stopped(shop)
    assert "has IPv4Address keys" in job.error_message and job.attempt > 1
    await deploy(shop, release(str))
    assert shop.done == ["reserve", "charge 0"]
    await shop.jobs.retry(job.job_id, accept_changes=True, confirm="yes")
    await shop.job.result(timeout=60)
    assert shop.done == ["reserve", "charge 0", "charge 0", "charge 1"]


async def test_the_plan_does_not_run_a_task_that_runs_again(shop: Shop) -> None:
    await begin(shop, caller(shop, object()))
    job = await stopped(shop)
    await shop.stop()
    await shop.jobs.retry(job.job_id, accept_changes=True, confirm="yes")
    (replay,) = await replay_jobs(caller(shop, "c-1", str), name="charge")
    assert (replay.verdict, shop.done) == ("resumes", ["reserve", "charge"])


async def test_a_cancelled_caller_undoes_the_stopped_task_after_the_fix(shop: Shop) -> None:
    await begin(shop, caller(shop, HOST))
    await shop.job.cancel()
    await asyncio.sleep(3)
    await deploy(shop, caller(shop, HOST, IPv4Address))
    await asyncio.sleep(30)
    assert sorted(shop.done) == ["charge", "refund", "release", "reserve"]


async def test_a_cancelled_function_with_a_refused_result_runs_its_undos(shop: Shop) -> None:
    async def order(ctx: Context) -> Any:
        await shop.step("reserve", "release")
        return object()

    await shop.begin(order)
    await stopped(shop, "order")
    assert shop.done == ["reserve"]
    await shop.job.cancel()
    await asyncio.sleep(30)
    assert (shop.done, await shop.job.status()) == (["reserve", "release"], "cancelled")


@pytest.mark.parametrize("is_last", [False, True])
async def test_a_workflow_step_waits_for_its_annotation(shop: Shop, is_last: bool) -> None:
    def release(returns: Any) -> Any:
        app = new_app(shop)
        flow = app.workflow("trip")

        @flow.task()
        async def reserve() -> None:
            shop.done.append("reserve")

        @reserve.undo
        async def release(job: EndedJob) -> None:
            shop.done.append("release")

        flow.task(name="charge", after=reserve)(charging(shop, HOST, returns))
        if not is_last:

            @flow.task()
            async def ship(charge: IPv4Address) -> None:
                assert charge == HOST

        return app, flow

    app, flow = release(int if is_last else Any)
    await deploy(shop, app)
    run = await flow.submit()
    await asyncio.sleep(30)
    assert shop.done == ["reserve", "charge"]
    with pytest.raises(TimeoutError, match="step charge waits: it has stopped"):
        await run.result(timeout=1)
    await deploy(shop, release(IPv4Address)[0])
    await asyncio.sleep(30)
    assert (await shop.site.client.workflows.get(run.id)).status == "completed"
    assert shop.done == ["reserve", "charge"]


def shipping(shop: Shop, value: Any, returns: Any, takes: Any, shape: str = "step") -> Any:
    """Returns an application and its workflow, in which `ship` receives the result of `charge`."""
    app = new_app(shop)
    flow = app.workflow("trip")

    @flow.task()
    async def reserve() -> list[int]:
        shop.done.append("reserve")
        return [1]

    @reserve.undo
    async def release(job: EndedJob) -> None:
        shop.done.append("release")

    async def charge(reserve):
        shop.done.append("charge")
        return value

    async def ship(charge):
        shop.done.append("ship")
        if charge == "invalid":
            raise PayloadInvalid("the carrier refuses it")

    charge.__annotations__["return"] = returns
    charged = flow.task(name="charge", each=reserve if shape == "each" else None)(charge)

    def ship_in_thread(charge):
        shop.done.append("ship")

    async def ship_in_steps(charge, ctx: Context):
        await shop.step("ship")

    receiver = {"thread": ship_in_thread, "durable": ship_in_steps}.get(shape, ship)
    receiver.__annotations__["charge"] = takes
    flow.task(name="ship", each=charged if shape == "items" else None)(receiver)
    return app, flow


async def run_workflow(shop: Shop, app: Scheduler, flow: Any) -> Any:
    await deploy(shop, app)
    run = await flow.submit()
    await asyncio.sleep(30)
    return run


async def status_of(shop: Shop, run: Any) -> str:
    await asyncio.sleep(30)
    return (await shop.site.client.workflows.get(run.id)).status


@pytest.mark.parametrize(
    ("shape", "value", "before", "after"),
    [
        ("step", None, (str, str), (str | None, str | None)),
        ("step", {"id": "7"}, (Any, dict[str, int]), (Any, dict[str, str])),
        ("thread", None, (str, str), (str, str | None)),
        ("durable", None, (str, str), (str, str | None)),
        ("each", "seven", (int, list[int]), (str, list[str])),
        ("items", ["seven"], (list[int], int), (list[str], str)),
    ],
)
async def test_a_step_waits_until_it_can_read_a_result(
    shop: Shop, shape: str, value: Any, before: tuple[Any, Any], after: tuple[Any, Any]
) -> None:
    run = await run_workflow(shop, *shipping(shop, value, *before, shape))
    assert shop.done == ["reserve", "charge"]
    job = await stopped(shop, "ship")
    assert "has not started" in job.error_message and job.attempt > 1
    await deploy(shop, shipping(shop, value, *after, shape)[0])
    assert await status_of(shop, run) == "completed"
    assert shop.done == ["reserve", "charge", "ship"]


@pytest.mark.parametrize("value", [None, "seven"])
async def test_only_an_operator_repeats_a_step_that_gives_no_list(shop: Shop, value: Any) -> None:
    run = await run_workflow(shop, *shipping(shop, value, list[str], str, "items"))
    assert shop.done == ["reserve", "charge"]
    await deploy(shop, shipping(shop, ["c-1"], list[str], str, "items")[0])
    job = await stopped(shop)
    assert "is no list" in job.error_message
    await shop.jobs.retry(job.job_id, accept_changes=True, confirm="yes")
    assert await status_of(shop, run) == "completed"
    assert shop.done == ["reserve", "charge", "charge", "ship"]


async def test_a_wrong_annotation_is_harmless_if_the_receiver_accepts_the_value(shop: Shop) -> None:
    run = await run_workflow(shop, *shipping(shop, None, str, str | None))
    assert await status_of(shop, run) == "completed"


async def test_a_step_that_raises_payload_invalid_itself_fails(shop: Shop) -> None:
    await run_workflow(shop, *shipping(shop, "invalid", str, str))
    assert shop.done == ["reserve", "charge", "ship", "release"]


@pytest.mark.parametrize("shape", ["step", "thread"])
@pytest.mark.parametrize("status", ["failed", "cancelled"])
async def test_an_operator_ends_a_step_that_cannot_read_a_result(
    shop: Shop, status: str, shape: str
) -> None:
    run = await run_workflow(shop, *shipping(shop, None, str, str, shape))
    job = await stopped(shop, "ship")
    if status == "failed":
        await shop.jobs.retry(job.job_id, accept_changes=True)
    else:
        await run.cancel()
    assert await status_of(shop, run) == status
    assert shop.done == ["reserve", "charge", "release"]


async def test_a_fix_does_not_start_a_stopped_step_that_was_cancelled(shop: Shop) -> None:
    run = await run_workflow(shop, *shipping(shop, None, str, str))
    await shop.stop()
    await run.cancel()
    await deploy(shop, shipping(shop, None, str, str | None)[0])
    assert await status_of(shop, run) == "cancelled"
    assert shop.done == ["reserve", "charge", "release"]


async def test_the_kit_reports_a_step_that_cannot_read_a_result(shop: Shop) -> None:
    app, flow = shipping(shop, None, str, str)
    with eager(app), pytest.raises((QuorateError, AssertionError), match="has not started"):
        await (await flow.submit()).result()
    assert shop.done == ["reserve", "charge"]


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_large_result_of_a_called_task_waits_for_a_store(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_durable: bool
) -> None:
    def release() -> Scheduler:
        return caller(shop, LARGE, str, is_durable=is_durable)

    await begin(shop, release())
    job = await stopped(shop)
    assert "--large-outputs" in job.error_message and job.attempt > 1
    await shop.jobs.retry(job.job_id, accept_changes=True)
    await asyncio.sleep(30)
    await stopped(shop)
    monkeypatch.setenv("QUORATE_LARGE_OUTPUTS", tmp_path.as_uri())
    await deploy(shop, release())
    await asyncio.sleep(30)
    assert await shop.job.status() == "completed"
    assert shop.done == ["reserve", *["authorise"] * is_durable, "charge"]


async def test_a_large_result_of_a_step_waits_for_a_store(shop: Shop, tmp_path: Path) -> None:
    run = await run_workflow(shop, *shipping(shop, LARGE, str, list[str], "each"))
    await stopped(shop)
    app, _ = shipping(shop, LARGE, str, list[str], "each")
    await deploy(shop, app, large_outputs=tmp_path.as_uri())
    assert await status_of(shop, run) == "completed"
    assert shop.done == ["reserve", "charge", "ship"]


async def test_a_large_result_that_the_cluster_takes_does_not_stop(shop: Shop) -> None:
    run = await run_workflow(shop, *shipping(shop, LARGE * 20, str, str))
    assert await status_of(shop, run) == "completed"


async def test_a_saved_large_result_keeps_its_types(shop: Shop, tmp_path: Path) -> None:
    def release() -> Scheduler:
        app = new_app(shop)

        @app.task()
        async def order(ctx: Context):
            await shop.step("reserve", "release")
            return [NOON, LARGE]

        return app

    await begin(shop, release())
    await stopped(shop, "order")
    await deploy(shop, release(), large_outputs=tmp_path.as_uri())
    assert (await shop.job.wait(timeout=60)).output_types == '["list",[["datetime"],null]]'


async def test_a_large_result_that_nothing_needs_is_dropped(shop: Shop) -> None:
    await begin(shop, caller(shop, [NOON, LARGE]))
    await deploy(shop, caller(shop, [NOON, LARGE], list[str]))
    assert "output_max_bytes" in (await stopped(shop)).error_message
    await deploy(shop, caller(shop, [NOON, LARGE], None))
    assert await shop.job.result(timeout=60) == "None"
    assert shop.done == ["reserve", "charge"]


async def test_why_names_the_stopped_job_that_a_caller_waits_for(shop: Shop) -> None:
    await begin(shop, caller(shop, HOST))
    job_id = (await stopped(shop)).job_id
    assert f"job {job_id}, which has stopped (`quorate why {job_id}`)" in await shop.why()


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize(("value", "runs_again"), [(HOST, False), (object(), True)])
async def test_accepting_warns_only_if_the_task_runs_again(
    shop: Shop, value: Any, runs_again: bool, is_durable: bool
) -> None:
    await begin(shop, caller(shop, value, is_durable=is_durable))
    job = await stopped(shop)
    preview = await shop.jobs.retry(job.job_id, accept_changes=True, dry_run=True)
    assert ("may charge again" in repr(preview)) == runs_again


async def test_the_kit_reports_the_stop_of_a_called_task(shop: Shop) -> None:
    with eager(app := caller(shop, HOST)), pytest.raises((QuorateError, AssertionError)) as raised:
        await (await app.submit("order")).result()
    assert "`-> IPv4Address`" in str(raised.value)
    assert shop.done == ["reserve", "charge"]


def sender(shop: Shop, annotation: Any) -> Scheduler:
    async def book(at):
        shop.done.append(at)

    book.__annotations__["at"] = annotation
    app = new_app(shop)
    task = app.task(name="book")(book)

    @app.task()
    async def order(ctx: Context) -> None:
        await shop.step("reserve", "release")
        try:
            await ctx.call("book", task, HOST)
        except PayloadInvalid:
            await shop.step("apologise")
            await shop.wait()
            raise

    return app


async def test_a_refused_argument_stops_the_caller(shop: Shop) -> None:
    await begin(shop, sender(shop, Any))
    assert "the argument of task book" in (await stopped(shop, "order")).error_message
    await deploy(shop, sender(shop, IPv4Address))
    await shop.job.result(timeout=60)
    assert shop.done == ["reserve", HOST]


async def test_an_operator_lets_a_call_with_a_refused_argument_fail(shop: Shop) -> None:
    await begin(shop, sender(shop, Any))
    await shop.retry(accept_changes=True)
    await deploy(shop, sender(shop, Any))
    await shop.send()
    assert shop.done == ["reserve", "apologise", "release"]
    assert await shop.job.status() == "failed"


@pytest.mark.parametrize("place", ["checkpoint", "cursor", "step"])
async def test_a_refused_checkpoint_stops_a_function(shop: Shop, place: str) -> None:
    def release(key: Any) -> Scheduler:
        app = new_app(shop)

        @app.task()
        async def order(ctx: Context) -> None:
            async def charge() -> None:
                shop.done.append("charge")
                ctx.checkpoint({key(7): True})

            await shop.step("reserve", "release")
            try:
                if place == "step":
                    await ctx.run("charge", charge)
                elif place == "checkpoint":
                    ctx.checkpoint({key(7): True})
                else:
                    with ctx.step("rows") as step:
                        step.cursor = {key(7): True}
            except Exception:
                await shop.step("refund")
                raise

        return app

    await begin(shop, release(IPv4Address))
    job = await shop.jobs.get(shop.job.id)
    assert (job.error_type, "has IPv4Address keys" in job.error_message) == ("ReplayDiverged", True)
    await deploy(shop, release(str))
    if place == "step":
        assert shop.done == ["reserve", "charge"]
        await shop.jobs.retry(job.job_id, accept_changes=True, confirm="yes")
    await shop.job.result(timeout=600)
    assert shop.done == ["reserve", *["charge", "charge"] * (place == "step")]
