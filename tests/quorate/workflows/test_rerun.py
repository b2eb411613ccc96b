"""Rerunning a workflow from a step, and marking steps, through the SDK."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from quorate import Client, Conflict, EndedJob, NotFound, Scheduler, ValidationError
from quorate.application.workflow_functions import Flow
from quorate.cli import main
from quorate.testing import eager, local_node


class Pipeline:
    """extract -> load -> report, and extract -> audit. Steps in `broken` fail."""

    def __init__(self) -> None:
        self.app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
        self.flow: Flow = self.app.workflow("etl")
        self.calls: list[tuple[str, Any]] = []
        self.broken: set[str] = set()

        @self.flow.task(max_retries=0)
        async def extract() -> int:
            return self.call("extract", len(self.calls))

        @self.flow.task(max_retries=0)
        async def load(extract: int) -> int:
            return self.call("load", extract)

        @self.flow.task(max_retries=0, after=load)
        async def report(load: int, extract: int) -> int:
            return self.call("report", load)

        @self.flow.task(max_retries=0, after=extract)
        async def audit() -> int:
            return self.call("audit", 0)

    def call(self, step: str, value: int) -> int:
        self.calls.append((step, value))
        if step in self.broken:
            raise OSError("broken")
        return value + 1

    def take(self) -> list[tuple[str, Any]]:
        calls, self.calls = self.calls, []
        return sorted(calls)


@pytest.fixture
def etl() -> Iterator[Pipeline]:
    pipeline = Pipeline()
    with eager(pipeline.app):
        yield pipeline


async def test_a_rerun_clears_a_step_and_its_downstream_with_the_old_inputs(etl: Pipeline) -> None:
    run = await etl.flow.submit()
    await run.result()
    etl.take()
    dry = await run.rerun("load", dry_run=True)
    assert (dry.dry_run, dry.runs[0].steps, etl.take()) == (True, ["load", "report"], [])
    assert (await run.rerun("load")).runs == dry.runs
    view = await run.wait()
    assert etl.take() == [("load", 1), ("report", 2)]
    assert view.status == "completed"
    assert [step.reruns for step in view.steps] == [0, 1, 1, 0]


def test_the_blocking_run_reruns_and_marks(etl: Pipeline) -> None:
    run = etl.flow.submit_sync()
    etl.take()
    assert run.rerun("load", downstream=False).runs[0].steps == ["load"]
    assert etl.take() == [("load", 1)]
    assert run.mark("audit", "skipped").step("audit").status == "skipped"


async def test_steps_that_a_failure_kept_from_running_are_always_cleared(etl: Pipeline) -> None:
    etl.broken.add("load")
    run = await etl.flow.submit()
    etl.broken.clear()
    assert (await run.rerun("audit", only_failed=True)).runs == []
    assert (
        "report of workflow 1 will be skipped"
        in (await run.rerun("report", confirm="yes")).warnings[0]
    )
    cleared = await run.rerun(only_failed=True, downstream=False)
    assert cleared.runs[0].steps == ["load", "report"]
    assert await run.result() == {"report": 3, "audit": 1}


async def test_a_step_that_is_marked_completed_passes_on_the_given_output(etl: Pipeline) -> None:
    etl.broken.add("load")
    run = await etl.flow.submit()
    etl.take()
    with pytest.raises(ValidationError, match="report reads the output of step load"):
        await run.mark("load")
    await run.mark("load", output=40)
    view = await run.wait()
    assert (view.status, etl.take()) == ("completed", [("report", 40)])
    assert (view.step("load").marked, view.step("load").reason) == (True, "marked as completed")
    assert not (await etl.app.client.dlq.list()).items


async def test_a_mark_does_not_pass_over_a_result_that_is_missing(etl: Pipeline) -> None:
    etl.broken.add("extract")
    run = await etl.flow.submit()
    with pytest.raises(Conflict, match="Mark step extract first"):
        await run.mark("load", output=1)
    assert (await run.mark("audit")).status == "failed"


async def test_a_skipped_step_skips_its_downstream_and_stays_skipped(etl: Pipeline) -> None:
    etl.broken |= {"load", "audit"}
    run = await etl.flow.submit()
    await run.mark("load", "skipped")
    etl.broken.clear()
    await run.retry()
    view = await run.wait()
    assert view.status == "completed"
    assert [step.status for step in view.steps] == ["completed", "skipped", "skipped", "completed"]
    await run.rerun("load")
    assert not (await run.wait()).step("load").marked


async def test_bad_input_is_refused_and_changes_nothing(etl: Pipeline) -> None:
    run = await etl.flow.submit()
    before = await run.wait()
    with pytest.raises(ValidationError, match=r"no step 'laod'\. Did you mean 'load'"):
        await run.rerun("extract", "laod")
    with pytest.raises(ValidationError, match="Its steps are extract, load, report, audit"):
        await run.mark("zzz")
    with pytest.raises(ValidationError, match="A skipped step has no output"):
        await run.mark("load", "skipped", output=1)
    with pytest.raises(NotFound):
        await etl.app.client.workflows.rerun("999", "load")
    assert await run.view() == before


async def test_a_nested_workflow_is_cleared_and_marked_as_a_whole(etl: Pipeline) -> None:
    night = etl.app.workflow("night")
    inner = night.include(etl.flow)

    @night.task(after=inner)
    async def done() -> int:
        return etl.call("done", 0)

    run = await night.submit()
    assert (await run.rerun("etl.report")).runs[0].steps == ["etl.report", "etl", "done"]
    assert len((await run.rerun("etl")).runs[0].steps) == 6
    assert (await run.mark("etl", "skipped")).step("etl").status == "skipped"


async def test_an_undone_workflow_is_not_rerun_from_the_middle(etl: Pipeline) -> None:
    step: Any = etl.flow.steps["extract"]

    @step.undo
    async def drop(job: EndedJob) -> None: ...

    etl.broken.add("load")
    run = await etl.flow.submit()
    for change in (lambda: run.rerun("load"), lambda: run.mark("load", output=1)):
        with pytest.raises(Conflict, match="were undone"):
            await change()


async def test_a_wait_can_be_marked_and_waits_again_after_a_rerun(etl: Pipeline) -> None:
    etl.flow.wait("approved", event="approval", after=etl.flow.steps["report"])
    run = await etl.flow.submit()
    assert (await run.mark("approved")).status == "completed"
    await run.rerun("approved")
    assert (await run.rerun("report")).runs[0].cancels == ["approved"]
    assert (await run.view()).step("approved").status == "running"


async def test_the_command_line_reruns_and_marks(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(*words: str) -> str:
        await asyncio.to_thread(main, [*words, "--nodes", url])
        return "".join(capsys.readouterr())

    monkeypatch.setenv("QUORATE_JSON", "0")
    async with local_node() as url, Client(url) as client:
        steps = [{"id": "a", "name": "t"}, {"id": "b", "name": "t", "after": ["a"]}]
        await client.schedules.put(
            "etl", workflow={"name": "w", "steps": steps}, at=["2200-01-01T00:00:00Z"]
        )
        flow = str(await client.schedules.trigger("etl"))
        day = str((await client.schedules.dates("etl")).items[0].date)
        assert "with an `output`" in await run("workflows", "mark", flow, "a", "completed")
        await run("workflows", "mark", flow, "a", "completed", "--result", "null")
        assert "Say which steps" in await run("workflows", "rerun", flow)
        assert await run("schedules", "rerun", "etl", day, day, "--from", "a", "--dry-run") == (
            f"workflow {flow} ({day}): a, b (cancels the running b)\n"
            "Dry run: a rerun would clear 2 steps in 1 workflow, using the original graph. "
            "Nothing was changed.\n"
        )
        assert "Cleared 1 step in" in await run("workflows", "rerun", flow, "--from", "b")
