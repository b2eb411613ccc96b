"""What a step receives, when a failure counts as handled, and teardown steps."""

import asyncio
from collections.abc import Callable, Iterator
from datetime import date
from typing import Any

import pytest

from quorate import Context, EndedJob, QuorateError, Results, Scheduler, TaskDefinitionError, Worker
from quorate.application.workflow_functions import Flow
from quorate.testing import eager, local_node


class Rig:
    """A workflow whose steps record their calls, and fail while they are in `broken`."""

    def __init__(self) -> None:
        self.app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
        self.flow = self.app.workflow("etl")
        self.calls: list[str] = []
        self.broken: set[object] = set()

    def step(self, name: str, flow: Flow | None = None, **options: Any) -> Any:
        async def work() -> str:
            self.calls.append(name)
            assert name not in self.broken
            return name

        work.__name__ = name
        return (flow or self.flow).task(max_retries=0, **options)(work)

    def repair(self) -> None:
        self.broken.clear()
        self.calls.clear()


@pytest.fixture
def rig() -> Iterator[Rig]:
    rig = Rig()
    with eager(rig.app):
        yield rig


@pytest.mark.parametrize("count", [0, 1, 140])
async def test_results_arrive_once_and_in_item_order_after_a_retry(rig: Rig, count: int) -> None:
    flow, rig.broken = rig.flow, {0, 7, 130}

    @flow.task(each=range(count), max_retries=0, max_parallel=9)
    async def parse(number: int) -> list[int]:
        assert number not in rig.broken
        return [number]

    @flow.task(each=parse)
    async def day(numbers: list[int]) -> date:
        return date.fromordinal(numbers[0] + 1)

    @flow.task(after=day)
    async def as_list(days: list[date]) -> list[int]:
        return [each.toordinal() - 1 for each in days]

    @flow.task()
    def as_stream(day: Results[date], parse: list[list[int]]) -> list[int]:
        assert len(day) == len(parse)
        return [each.toordinal() - 1 for each in day]

    @flow.task()
    async def by_tag(parse: dict[str, Any]) -> list[int]:
        jobs = rig.app.client.jobs.iterate(tag=parse["tag"], status="completed")
        return [job.output[0] async for job in jobs]

    run = await flow.submit()
    if count:
        rig.repair()
        clone = await rig.app.client.jobs.clone((await run.view()).step("parse").errors[0].job_id)
        assert not (await rig.app.client.jobs.get(clone.id)).tags
        await run.retry()
    assert await run.result() == {n: [*range(count)] for n in ("as_list", "as_stream", "by_tag")}
    assert (await run.view()).graph_version == flow.version


async def test_items_that_exceed_a_page_arrive_in_order(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.jobs.lookup_and_listing.PAGE_BYTES_MAX", 3_500)
    monkeypatch.setattr("cluster.services.base.pagination.PAGE_BYTES_MAX", 3_500)
    rig.broken = {1}

    @rig.flow.task(each=range(9), max_retries=0)
    async def page(number: int) -> str:
        assert number not in rig.broken
        return str(number).ljust(1_000)

    @rig.flow.task()
    async def by_tag(page: dict[str, Any]) -> list[int]:
        jobs = rig.app.client.jobs.iterate(tag=page["tag"], status="completed")
        return [int(job.output) async for job in jobs]

    run = await rig.flow.submit()
    rig.repair()
    await run.retry()
    assert await run.result() == [*range(9)]


async def test_a_stream_has_more_than_fits_into_a_list() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        flow = app.workflow("pages")

        @flow.task(each=range(80))
        async def page(number: int) -> str:
            return str(number).ljust(60_000)

        @flow.task()
        async def as_stream(page: Results[str]) -> list[int]:
            return [int(text) async for text in page]

        @flow.task()
        async def as_list(page: list[str]) -> None: ...

        async with Worker(app):
            view = await (await flow.submit()).wait(60)
        assert view.step("as_stream").output == [*range(80)]
        assert "receive them as a stream" in str(view.step("as_list").reason)
        assert await as_stream(Results(["4"])) == [4]
        await app.close()


@pytest.mark.parametrize("names_after", [True, False])
async def test_an_item_comes_with_the_results_of_other_steps(rig: Rig, names_after: bool) -> None:
    @rig.flow.task()
    async def rate() -> float:
        return 2.0

    @rig.flow.task()
    async def amounts() -> list[int]:
        return [1, 2]

    @rig.flow.task(each=amounts, after=[rate, amounts] if names_after else ())
    async def convert(amount: int, rate: float = 1.0) -> float:
        return amount * rate

    @rig.flow.task(each=convert)
    async def again(rate: float, amount: float) -> float:
        return amount - rate

    @rig.flow.task()
    async def collect(again: list[float]) -> list[float]:
        return again

    assert await (await rig.flow.submit()).result() == [0.0, 2.0]


async def test_a_step_with_the_name_of_a_parameter_does_not_displace_the_item(rig: Rig) -> None:
    rig.step("table")

    @rig.flow.task(each=["eu"])
    async def first(table: str, schema: str = "public") -> None:
        rig.calls.append(f"{schema}.{table}")

    @rig.flow.task(each=[{"table": "us", "schema": "raw"}])
    async def spread(table: str, schema: str) -> None:
        rig.calls.append(f"{schema}.{table}")

    @rig.flow.task(each=["old"], after=first)
    async def unrelated(schema: str, table: str = "all") -> None:
        rig.calls.append(f"{schema}.{table}")

    await (await rig.flow.submit()).result()
    assert sorted(rig.calls) == ["old.all", "public.eu", "raw.us", "table"]


async def test_an_included_workflow_passes_on_the_results_of_its_last_fan_out(rig: Rig) -> None:
    innermost, inner, outer = map(rig.app.workflow, ("innermost", "inner", "outer"))

    @innermost.task(each=[1, 2])
    async def scale(number: int) -> int:
        return number * 10

    inner.include(innermost)
    outer.include(inner)

    @outer.task()
    async def as_list(inner: list[int]) -> list[int]:
        return inner

    @outer.task()
    async def as_stream(inner: Results[int]) -> list[int]:
        return [each async for each in inner]

    rig.flow.include(outer)
    run = await rig.flow.submit()
    assert await run.result() == {"as_list": [10, 20], "as_stream": [10, 20]}
    assert (await run.view()).graph_version == rig.flow.version


@pytest.mark.parametrize("join", ["all", "any"])
async def test_a_fan_out_follows_an_included_fan_out(rig: Rig, join: Any) -> None:
    innermost, inner, outer = map(rig.app.workflow, ("innermost", "inner", "outer"))
    rig.broken = {2}

    @innermost.task(each=[1, 2], max_retries=0)
    async def scale(number: int) -> int:
        assert number not in rig.broken
        return number * 10

    rig.step("drop", inner, after=inner.include(innermost), teardown_of=[])
    rig.step("unit", outer)

    @outer.task(each=outer.include(inner), join=join)
    async def label(number: int, unit: str) -> str:
        return f"{number} {unit}"

    rig.flow.include(outer)

    @rig.flow.task()
    async def load(outer: list[str]) -> list[str]:
        return outer

    run = await rig.flow.submit()
    assert (await run.wait()).step("outer.label").status == "skipped"
    rig.repair()
    await run.retry()
    assert await run.result() == ["10 unit", "20 unit"]
    await run.rerun("outer.inner")
    assert await run.result() == ["10 unit", "20 unit"]
    assert (await run.view()).graph_version == rig.flow.version


async def test_a_fan_out_cannot_follow_an_included_workflow_without_a_list(rig: Rig) -> None:
    inner = rig.app.workflow("inner")
    included = rig.flow.include(inner)
    for name, message in (("a", "is not a list"), ("b", "several last steps")):
        rig.step(name, inner)
        with pytest.raises(TaskDefinitionError, match=message):
            rig.step(f"after_{name}", each=included)
    steps = [*rig.flow.definition(), {"id": "c", "name": "c", "each": "inner"}]
    with pytest.raises(QuorateError, match="several last steps"):
        await rig.app.client.workflows.submit("raw", steps)


@pytest.mark.parametrize("is_included", [False, True])
@pytest.mark.parametrize("form", ["list", "stream", "summary", "each"])
async def test_a_mark_passes_on_a_partial_result_only_on_request(
    rig: Rig, form: str, is_included: bool
) -> None:
    flow, loaded = rig.app.workflow("parse") if is_included else rig.flow, list[int]()

    @flow.task(each=[1, 2, 3], max_retries=0)
    async def parse(number: int) -> int:
        assert number != 2
        return number

    async def as_list(parse: list[int]) -> None:
        loaded.extend(parse)

    async def as_stream(parse: Results[int]) -> None:
        loaded.extend([each async for each in parse])

    async def by_tag(parse: dict[str, Any]) -> None:
        jobs = rig.app.client.jobs.iterate(tag=parse["tag"], status="completed")
        loaded.extend([job.output async for job in jobs])

    async def by_item(number: int) -> None:
        loaded.append(number)

    source = rig.flow.include(flow) if is_included else parse
    readers: dict[str, Any] = {"list": as_list, "stream": as_stream, "summary": by_tag}
    rig.flow.task(each=source if form == "each" else None)(readers.get(form, by_item))
    run = await rig.flow.submit()
    with pytest.raises(QuorateError, match="Only 2 of the 3 items"):
        await run.mark("parse")
    assert ((await run.wait()).status, loaded) == ("failed", [])
    await run.mark("parse", allow_partial=True)
    assert ((await run.wait()).status, loaded) == ("completed", [1, 3])


async def test_a_fan_out_can_be_marked_if_no_step_needs_all_its_results(rig: Rig) -> None:
    @rig.flow.task(each=[1, 2], max_retries=0)
    async def parse(number: int) -> None:
        assert number == 1

    @rig.flow.task(after=parse.ended)
    async def report(parse: list[None]) -> None: ...

    rig.step("next", after=parse)
    run = await rig.flow.submit()
    await run.mark("parse")
    assert ((await run.wait()).status, rig.calls) == ("completed", ["next"])


@pytest.mark.real
async def test_a_built_in_task_is_added_by_its_name() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        flow = app.workflow("shell")
        first = flow.add("command", "first", payload={"command": "true"}, queue="shell")
        flow.add("command", "second", payload={"command": "false"}, after=first, max_retries=0)
        app.cron("0 2 1 1 *")(flow)
        assert len(await app.sync_schedules()) == 1
        async with Worker(app, queues=["default", "shell"], built_in=["command"]):
            view = await (await flow.submit()).wait(60)
        steps = [(step.queue, step.status) for step in view.steps]
        assert steps == [("shell", "completed"), ("default", "failed")]
        assert view.graph_version == flow.version
        await app.close()


async def test_the_code_and_the_cluster_agree_on_the_version_of_nested_graphs(rig: Rig) -> None:
    @rig.app.task()
    async def echo(value: Any = None) -> Any:
        return [value]

    innermost, inner = rig.app.workflow("innermost"), rig.app.workflow("inner")
    innermost.add(echo, "items", each=innermost.add(echo))
    innermost.add(echo, "outer", payload={"x": {"$output": "a"}})
    inner.add(echo, after=[inner.include(innermost).ended, inner.wait("pause", 1)])
    rig.flow.include(inner, after=[rig.step("a"), rig.step("b").ended])
    assert (await (await rig.flow.submit()).wait()).graph_version == rig.flow.version


async def test_an_event_carries_its_date_and_releases_only_that_date() -> None:
    async with local_node() as url, asyncio.timeout(60):
        app, seen = Scheduler(url, name="shop"), asyncio.Queue[tuple[str, str]]()
        producer, waiter, consumer = map(app.workflow, ("producer", "waiter", "consumer"))

        @producer.task()
        async def send(ctx: Context) -> None:
            await app.client.events.send(f"sales:{ctx.run_date}", "{{ quorate.run_date }}")

        @waiter.task(after=waiter.wait("body", event="sales:{{ quorate.run_date }}"))
        async def released(body: str, ctx: Context) -> None:
            seen.put_nowait((str(ctx.run_date), body))

        @consumer.task()
        async def started(event: str, body: str, ctx: Context) -> None:
            seen.put_nowait((str(ctx.run_date), body))

        app.on("sales:*")(consumer)
        for flow in (producer, waiter):
            app.cron("0 2 * * *", paused=True)(flow)
        await app.sync_schedules()
        async with Worker(app):
            await app.client.schedules.backfill("waiter", "2025-03-01", "2025-03-03")
            await app.client.schedules.backfill("producer", "2025-03-02", "2025-03-02")
            assert await seen.get() == await seen.get() == ("2025-03-02", "{{ quorate.run_date }}")
            assert (await app.client.events.send("sales:2025-03-01")).delivered == 1
        await app.close()


# -- failures ------------------------------------------------------------------------------------


@pytest.mark.parametrize("broken", ["extract", "load", "publish"])
async def test_a_page_does_not_turn_a_failed_run_green(rig: Rig, broken: str) -> None:
    extract = rig.step("extract")
    load = rig.step("load", after=extract)
    publish = rig.step("publish", after=load)
    rig.step("page", after=[extract.failed, load.failed, publish.failed], join="any")
    rig.broken = {broken}
    view = await (await rig.flow.submit()).wait()
    assert (view.status, rig.calls[-1]) == ("failed", "page")


@pytest.mark.parametrize("how", ["declared", "rejoined", "neither"])
async def test_a_fallback_must_be_declared_or_rejoin(
    rig: Rig, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    sms, rig.broken = rig.step("sms"), {"sms"}

    @rig.flow.task(after=sms.failed, handles_failure=how == "declared" or None)
    async def mail(sms: EndedJob) -> None: ...

    if how == "rejoined":
        rig.step("sent", after=[sms, mail], join="any")
    view = await (await rig.flow.submit()).wait()
    assert view.status == ("failed" if how == "neither" else "completed")
    assert ("handles_failure=True" in caplog.text) == (how == "neither")


@pytest.mark.parametrize("through", ["edge", "step", "chain", "included"])
async def test_a_join_that_the_failure_satisfied_handles_nothing(rig: Rig, through: str) -> None:
    extract, rig.broken = rig.step("extract"), {"extract"}
    load, alarm = rig.step("load", after=extract), extract.failed
    if through == "included":
        rig.step("page", inner := rig.app.workflow("inner"))
        alarm = rig.flow.include(inner, after=alarm, handles_failure=False)
    elif through != "edge":
        alarm = rig.step("page", after=alarm, handles_failure=False)
    if through == "chain":
        alarm = rig.step("ticket", after=alarm)
    rig.step("finish", after=[load, alarm], join="any")
    run = await rig.flow.submit()
    assert ((await run.wait()).status, rig.calls[-1]) == ("failed", "finish")
    rig.repair()
    await run.retry()
    assert ((await run.wait()).status, rig.calls) == ("completed", ["extract", "load", "finish"])


@pytest.mark.parametrize("last", ["plain", "indirect", "handler", "quorum", "teardown"])
async def test_a_join_does_not_cover_another_path_that_waits_for_any_end(
    rig: Rig, last: str
) -> None:
    @rig.flow.task(each=[1, 0], max_retries=0)
    async def parse(number: int) -> None:
        assert number

    preview = rig.step("preview", after=parse.at_least(1))
    clean = rig.step("clean", after=parse)
    rig.step("first", after=[preview, clean], join="any")
    options: dict[str, dict[str, Any]] = {
        "plain": {"after": parse.ended},
        "indirect": {"after": clean.ended},
        "handler": {"after": parse.ended, "handles_failure": True},
        "quorum": {"after": [parse.ended, parse.at_least(1)]},
        "teardown": {"after": parse, "teardown_of": []},
    }
    rig.step("last", **options[last])
    view = await (await rig.flow.submit()).wait()
    assert view.status == ("failed" if last in ("plain", "indirect") else "completed")


# -- teardowns -----------------------------------------------------------------------------------


@pytest.mark.parametrize("repair", ["retry", "rerun", "alone", "graph"])
async def test_the_setup_runs_again_after_its_teardown(rig: Rig, repair: str) -> None:
    create = rig.step("create", after=rig.step("before"))
    query = rig.step("query", after=rig.step("fill", after=create))
    rig.step("drop", after=query, teardown_of=create)
    rig.broken = {"query"}
    run = await rig.flow.submit()
    view = await run.wait()
    assert (view.status, rig.calls[-1]) == ("failed", "drop")
    rig.repair()
    with pytest.raises(QuorateError, match="torn down"):
        await rig.app.client.jobs.retry(str(view.step("query").job_id))
    if repair == "retry":
        await run.retry()
    elif repair == "graph":
        await run.rerun(only_failed=True, graph=rig.flow.definition())
    else:
        await run.rerun("query", downstream=repair == "rerun")
    assert (await run.result(), rig.calls) == ("query", ["create", "fill", "query", "drop"])


async def test_a_teardown_waits_for_every_branch_and_runs_after_a_cancellation(rig: Rig) -> None:
    create, rig.broken = rig.step("create"), {"quick"}
    gate = rig.flow.wait("gate", event="go", after=create)
    branches = [rig.step("quick", after=create), rig.step("slow", after=gate)]
    rig.step("drop", after=rig.step("merge", after=branches), teardown_of=create)
    run = await rig.flow.submit()
    assert rig.calls == ["create", "quick"]
    await run.cancel()
    assert ((await run.wait()).status, rig.calls[2:]) == ("cancelled", ["drop"])


@pytest.mark.parametrize(("broken", "retried"), [("create", 3), ("drop", 1)])
async def test_a_failed_setup_or_teardown_fails_the_run(
    rig: Rig, broken: str, retried: int
) -> None:
    inner, rig.broken = rig.app.workflow("inner"), {broken}
    create = rig.step("create", inner)
    rig.step("drop", inner, after=rig.step("work", inner, after=create), teardown_of=create)
    rig.flow.include(inner)
    run = await rig.flow.submit()
    assert ((await run.wait()).status, rig.calls[-1]) == ("failed", broken)
    rig.repair()
    await run.retry()
    assert (await run.result(), len(rig.calls)) == ("work", retried)


def machines(rig: Rig, *, waits: bool = False, **options: Any) -> list[str]:
    """Declares a setup, its work and its teardown. Returns the machines that exist."""
    existing: list[str] = []

    @rig.flow.task(**options)
    async def create(ctx: Context) -> str:
        rig.calls.append("create")
        existing.append(ctx.job_id)
        return ctx.job_id

    work = rig.step("work", after=create)
    last = rig.flow.wait("gate", event="go", after=work) if waits else work

    @rig.flow.task(after=last, teardown_of=create, max_retries=0)
    async def drop(create: str) -> None:
        rig.calls.append("drop")
        assert "drop" not in rig.broken
        existing.remove(create)

    return existing


@pytest.mark.parametrize("repair", ["retry", "rerun", "graph", "mark"])
async def test_a_failed_teardown_must_complete_before_the_next_setup(rig: Rig, repair: str) -> None:
    existing, rig.broken = machines(rig), {"work", "drop"}
    run = await rig.flow.submit()
    await run.retry()
    assert "teardown drop" in str((await run.wait()).reason)
    assert rig.calls == ["create", "work", "drop", "drop"]
    rig.repair()
    if repair == "mark":
        existing.clear()
        await run.mark("drop")
    if repair in ("retry", "mark"):
        await run.retry()
    else:
        await run.rerun(**{"graph": rig.flow.definition()} if repair == "graph" else {})
    assert ((await run.wait()).status, existing) == ("completed", [])
    assert rig.calls == ["drop"] * (repair != "mark") + ["create", "work", "drop"]


@pytest.mark.parametrize("how", ["all", "alone", "graph", "replay"])
async def test_a_setup_in_use_is_torn_down_before_it_runs_again(rig: Rig, how: str) -> None:
    existing, rig.broken = machines(rig, waits=True, after=rig.step("first").ended), {"first"}
    run = await rig.flow.submit()
    rig.repair()
    if how == "replay":
        view = await rig.app.client.workflows.get(run.id)
        await rig.app.client.jobs.retry(str(view.step("first").job_id))
    elif how == "alone":
        await run.rerun("create", downstream=False)
    else:
        await run.rerun(**{"graph": rig.flow.definition()} if how == "graph" else {})
    assert [each for each in rig.calls if each != "first"] == ["drop", "create", "work"]
    await run.cancel()
    assert not existing


async def test_a_mark_does_not_start_a_step_whose_setup_is_gone(rig: Rig) -> None:
    create, rig.broken = rig.step("create"), {"fill"}
    query = rig.step("query", after=rig.step("fill", after=create))
    rig.step("drop", after=query, teardown_of=create)
    run = await rig.flow.submit()
    assert "torn down" in str((await run.mark("fill")).reason)
    assert "query" not in rig.calls


# -- declarations --------------------------------------------------------------------------------


async def of_b(b: str) -> None: ...
async def stream(a: Results[int]) -> None: ...


IMPOSSIBLE: dict[str, Callable[[Rig, Any, Any], object]] = {
    "does not wait for": lambda rig, a, b: rig.flow.task(after=a)(of_b),
    "by position": lambda rig, a, b: rig.flow.task(a),
    "takes Results": lambda rig, a, b: rig.flow.task()(stream),
    "is not a list": lambda rig, a, b: rig.step("c", each=a),
    "counts the items": lambda rig, a, b: rig.step("c", after=a.at_least(1)),
    "at most 2": lambda rig, a, b: rig.step("c", after=[a, b], join=3),
    "needs each": lambda rig, a, b: rig.step("c", max_parallel=2),
    "no failure": lambda rig, a, b: rig.step("c", after=a, handles_failure=True),
    "last steps": lambda rig, a, b: rig.step("c", teardown_of=a),
    "comes after a": lambda rig, a, b: rig.step("c", after=b, teardown_of=a),
    "invalid id": lambda rig, a, b: rig.step("_c"),
    "built-in tasks": lambda rig, a, b: rig.flow.add("comand"),
}


@pytest.mark.parametrize("message", IMPOSSIBLE)
def test_a_step_that_cannot_work_is_refused_when_it_is_declared(message: str) -> None:
    rig = Rig()
    with pytest.raises(TaskDefinitionError, match=message):
        IMPOSSIBLE[message](rig, rig.step("a"), rig.step("b"))
    assert [*rig.flow.steps] == ["a", "b"]
