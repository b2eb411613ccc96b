"""Tests workflows of typed functions against a real node, and their drawing in a terminal."""

import asyncio
from typing import Any

import pytest

from quorate import (
    EndedJob,
    PayloadInvalid,
    ResultTimeout,
    Scheduler,
    TaskDefinitionError,
    Unavailable,
    Worker,
    WorkflowFailed,
)
from quorate.cli.workflows import drawing
from quorate.clients.resources.workflows import EdgeView, ItemCounts, StepView, WorkflowView
from quorate.testing import local_node


async def test_typed_functions_are_a_graph() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("thumbnails")
        undone: list[str] = []

        @flow.task()
        async def find(folder: str) -> list[str]:
            return [f"{folder}/{name}" for name in "abc"]

        @flow.task(each=find, max_parallel=2, max_retries=0)
        async def shrink(path: str) -> int:
            if path == "/bad/b":
                raise OSError("no picture")
            return len(path)

        @find.undo
        async def remove(job: EndedJob) -> None:
            undone.extend(job.output)

        @flow.task(after=shrink.ended)
        async def report(shrink: EndedJob, find: list[str]) -> str:
            return f"{shrink.output['completed']} of {len(find)} {shrink.status}"

        @flow.task(after=[report, shrink], locks=["disk"], keys={"customer": "c1"})
        async def last() -> None: ...

        async with Worker(app, slots=4):
            run = await flow.submit("/photos", key="night")
            view = await run.wait(60)
            assert (view.status, view.step("report").output) == ("completed", "3 of 3 completed")
            assert (await flow.submit("/photos", key="night")).id == run.id
            failed = await flow.submit("/bad")
            with pytest.raises(WorkflowFailed, match="step shrink failed: 1 of 3 items failed"):
                await failed.result(60)
            assert undone == ["/bad/a", "/bad/b", "/bad/c"]
            listed = [item.status async for item in app.client.workflows.iterate(limit=1)]
            assert listed == ["failed", "completed"]
        await app.close()


async def test_a_payload_that_the_first_step_cannot_take_begins_nothing() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
    flow = app.workflow("order")

    @flow.task()
    async def note() -> None: ...

    @flow.task()
    async def charge(order: int, currency: str = "EUR") -> None: ...

    for wrong in ((), ("seven",), ({"order": "seven"},)):
        with pytest.raises(PayloadInvalid, match=r"task order\.charge are invalid: "):
            await flow.submit(*wrong)
    for right in (7, {"order": 7}):
        with pytest.raises(Unavailable):
            await flow.submit(right)
    await app.close()


def test_a_dependency_on_another_workflows_step_is_refused() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    flow, other = app.workflow("a"), app.workflow("b")

    @other.task()
    async def strange() -> None: ...

    with pytest.raises(TaskDefinitionError, match="a step of another workflow"):

        @flow.task(after=strange)
        async def first() -> None: ...


def test_the_terminal_draws_a_tree() -> None:
    counts = ItemCounts(total=9, completed=7, failed=2)
    steps = [
        StepView(id="find", status="completed", job_id="2"),
        StepView(id="shrink", status="failed", counts=counts, after=[EdgeView(step="find")]),
        StepView(id="log", status="running", after=[EdgeView(step="find")]),
        StepView(
            id="mail", after=[EdgeView(step="shrink", on="ended"), EdgeView(step="find")]
        ),
    ]  # fmt: skip
    view = WorkflowView(id="17", name="night", steps=steps)
    assert list(drawing(view)) == [
        "night 17 running",
        "└─ ● find  completed  job 2",
        "   ├─ ✗ shrink  failed  7 of 9  2 failed",
        "   │  └─ ○ mail  waiting  after shrink ends, find",
        "   └─ ◐ log  running",
    ]


async def test_a_run_waits_for_an_event_and_a_time() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("order")

        @flow.task()
        async def charge(order: int) -> int:
            return order

        paid = flow.wait("paid", event=lambda order: f"payment:{order}", after=charge)
        later = flow.wait("later", 0.1, after=charge)

        @flow.task(after=[paid, later])
        async def ship(charge: int, paid: dict[str, int]) -> int:
            return charge + paid["sum"]

        with pytest.raises(TaskDefinitionError, match="must wait for exactly one thing"):
            flow.wait("wrong", 5, event="a")
        async with Worker(app, slots=1):
            run = await flow.submit(42, priority="high", keys={"customer": "c1"})
            job = await app.client.jobs.get(str((await run.view()).step("charge").job_id))
            assert (job.priority, job.keys) == (3, {"customer": "c1"})
            await app.client.events.send("payment:42", {"sum": 7})
            assert await run.result(60) == 49
        await app.close()


async def test_chains_groups_and_workflows_inside_of_others() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)

        @app.task()
        async def add(a: int, b: int) -> int:
            return a + b

        @app.task()
        async def double(n: int) -> int:
            return 2 * n

        @app.task()
        async def total(numbers: list[int]) -> int:
            return sum(numbers)

        load, night = app.workflow("load"), app.workflow("night")
        first = load.add(double, "first")
        load.add(double, "second", after=first)
        begin = night.add(double, "begin")
        night.add(
            total, "end", after=night.include(load, after=begin), payload=[{"$output": "load"}]
        )

        async with Worker(app, slots=4):
            line = app.chain(add.job(1, 2), app.group(double, double, add.job(4, 0)), total)
            assert await (await line.submit(key="a")).result(60) == 16
            assert await (
                await app.chain(add.job(1, 2), app.group(double, double)).submit()
            ).result(60) == [6, 6]
            assert await (await app.group(double.job(1), double.job(2)).submit()).result(60) == [
                2,
                4,
            ]
            run = await night.submit(1)
            assert await run.result(60) == 8
            steps = [(step.id, step.status) for step in (await run.view()).steps]
            names = ["begin", "load.first", "load.second", "load", "end"]
            assert steps == [(name, "completed") for name in names]
        await app.close()


async def test_a_group_is_a_list_however_many_there_are() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)

        @app.task()
        async def thumb(path: str) -> str:
            return path.upper()

        @app.task()
        async def album(pictures: list[str]) -> int:
            return len(pictures)

        async with Worker(app, slots=4):
            for paths in ("", "a", "ab"):
                jobs = app.group(*[thumb.job(path) for path in paths])
                pictures = [*paths.upper()]
                runs = [
                    await app.chain(jobs, album).submit(),
                    await app.chain(thumb.job("first"), jobs, album).submit(),
                    await app.chain(thumb.job("first"), jobs).submit(),
                    await jobs.submit(),
                ]
                count = len(paths)
                assert [await run.result(60) for run in runs] == [count, count, pictures, pictures]
        await app.close()


async def test_a_step_keeps_the_on_failure_of_its_task() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        told: asyncio.Queue[str | None] = asyncio.Queue()

        @app.task()
        async def alert(job: EndedJob) -> None:
            told.put_nowait(job.error_message)

        @app.task(on_failure=alert, max_retries=0)
        async def charge(order: int) -> None:
            raise ValueError(f"no money for {order}")

        flow = app.workflow("order")
        flow.add(charge)
        async with Worker(app, slots=4):
            await flow.submit(7)
            assert await asyncio.wait_for(told.get(), 60) == "no money for 7"
            await app.chain(charge.job(8)).submit()
            assert await asyncio.wait_for(told.get(), 60) == "no money for 8"
        await app.close()


def test_without_after_a_step_waits_for_those_that_its_parameters_name() -> None:
    flow = Scheduler(name="shop").workflow("order")

    @flow.task()
    async def charge(order: int) -> int: ...

    @flow.task()
    async def ship(charge: int) -> int: ...

    @flow.task()
    async def report(ship: EndedJob) -> None: ...

    first, second, third = flow.definition(7)
    assert (first["payload"], first.get("after")) == (7, None)
    assert [(edge.step, edge.on) for edge in second["after"]] == [("charge", "success")]
    assert second["payload"] == {"$output": "charge"}
    assert [(edge.step, edge.on) for edge in third["after"]] == [("ship", "ended")]
    assert third["payload"] == {"ship": {"$outcome": "ship"}}


def test_an_undo_may_have_options() -> None:
    flow = Scheduler(name="shop").workflow("order")

    @flow.task()
    async def charge(order: int) -> int: ...

    @charge.undo(keys={"api": "bank"}, priority="high")
    async def refund(job: EndedJob) -> None: ...

    undo = flow.definition(7)[0]["undo"]
    assert (undo.name, undo.keys, undo.priority) == ("order.refund", {"api": "bank"}, "high")
    with pytest.raises(
        TaskDefinitionError, match=r"step charge already has an undo: order\.refund"
    ):
        charge.undo(refund.function)


async def test_an_inner_workflow_waits_for_the_event_of_the_whole_run() -> None:
    app = Scheduler(name="shop")
    inner, outer = app.workflow("delivery"), app.workflow("order")

    @outer.task()
    async def charge(order: int) -> int: ...

    paid = inner.wait("paid", event=lambda order: f"payment:{order}")

    @inner.task(after=paid)
    async def ship(paid: int) -> int: ...

    whole = outer.include(inner, after=charge)
    wire = outer.definition(42)[1]
    assert wire["id"] == whole.id
    assert wire["workflow"][0]["wait_for"] == {"event": "payment:42"}


async def test_a_payload_that_an_inner_first_step_cannot_take_begins_nothing() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
    inner, outer = app.workflow("inner"), app.workflow("outer")

    @inner.task()
    async def begin(order: int) -> None: ...

    outer.include(inner)
    with pytest.raises(PayloadInvalid, match=r"task inner\.begin"):
        await outer.submit("seven")
    with pytest.raises(PayloadInvalid, match=r"task inner\.begin"):
        await app.chain(app.tasks["inner.begin"]).submit()


async def test_the_input_of_a_fan_out_may_exceed_the_output_limit() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("pages")

        @flow.task()
        async def read(count: int) -> list[str]:
            return ["x" * 10_000] * count

        @flow.task(each=read)
        async def length(page: str) -> int:
            return len(page)

        async with Worker(app):
            view = await (await flow.submit(10)).wait("1min")
            assert view.step("length").counts == ItemCounts(total=10, completed=10)
            alone = await (await app.submit("pages.read", 10)).wait("1min")
            assert alone.error_type == "output_too_large"
        await app.close()


async def test_what_a_step_returned_chooses_the_next_one() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("check")

        @flow.task()
        async def count(rows: int) -> dict[str, list[int]]:
            return {"a/b": [rows]}

        rows = count.output["a/b"][0]

        @flow.task(after=rows > 2)
        async def many(count: dict[str, list[int]]) -> str:
            return "many"

        @flow.task(after=[rows <= 2, count.output["a/b"] != "none"])
        async def few() -> str:
            return "few"

        with pytest.raises(TypeError, match="no value until the workflow runs"):
            flow.wait("both", 1, after=[rows > 1 if rows else rows])
        async with Worker(app):
            assert [await (await flow.submit(n)).result("1min") for n in (2, 3)] == ["few", "many"]
        await app.close()


async def test_a_workflow_fails_at_its_timeout() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("slow")

        @flow.task()
        async def hang() -> None:
            await asyncio.Event().wait()

        @flow.task(after=hang.failed)
        async def tell(job: EndedJob) -> str | None:
            return job.error_type

        async with Worker(app):
            view = await (await flow.submit(timeout="1s")).wait("1min")
        assert (view.status, view.step("tell").status) == ("failed", "completed")
        assert view.reason == "step hang failed: the workflow took longer than its timeout"
        await app.close()


async def test_a_step_gets_what_is_larger_than_the_results_of_jobs() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("large")

        @flow.task()
        async def read(size: int) -> str:
            return "x" * size

        @flow.task()
        async def length(read: str) -> int:
            return len(read)

        async with Worker(app):
            assert await (await flow.submit(1_000_000)).result("1min") == 1_000_000
            await flow.submit(5_000_000)
            await asyncio.sleep(5)
            (job,) = [each async for each in app.client.jobs.iterate(status="pending")]
            assert job.error_type == "ReplayDiverged"
            assert "at most 4194304 are kept" in (job.error_message or "")
        await app.close()


async def test_a_step_reads_the_results_of_all_items_by_page() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("squares")

        @flow.task(each=range(250))
        async def square(number: int) -> int:
            return number * number

        @flow.task(after=square)
        async def total(square: dict[str, Any]) -> int:
            return sum([job.output async for job in app.client.jobs.iterate(tag=square["tag"])])

        async with Worker(app):
            assert await (await flow.submit()).result("1min") == sum(n * n for n in range(250))
        await app.close()


async def test_an_evicted_run_can_be_viewed_through_its_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cluster.machine.stored.workflows.tables.workflows.KEPT_MAX", 1)
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        flow = app.workflow("order")

        @flow.task()
        async def ship(order: int) -> int:
            return order

        with pytest.raises(ResultTimeout, match="still running; step ship waits: no_worker"):
            await (await flow.submit(6)).result(0.01)
        async with Worker(app):
            for order in (7, 8):
                assert await (await flow.submit(order, key=f"order-{order}")).result("1min")
            view = await (await flow.submit(7, key="order-7")).view()
        assert (view.status, view.step("ship").output) == ("completed", 7)
        await app.close()
