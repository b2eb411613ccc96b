"""Runs a drill's steps in order, handles aborts, and cleans up.

After a failed or aborted step, the remaining steps are skipped. The failback steps and the cleanup
always run.
"""

from __future__ import annotations

import asyncio
import secrets
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from ...clients.client import Client
from ...errors import QuorateError
from .base import Script
from .cleanup import clean
from .criteria import holds
from .drill_context import Options, Scene
from .drill_job_helpers import stay_in_cell
from .report import Report, StepRecord, verdict
from .running_drill_marker import announce, until_withdrawn
from .step import Step

Say = Callable[[str], None]
PROBLEMS = (QuorateError, OSError, TimeoutError)


async def run(
    kind: type[Script], client: Client, options: Options, say: Say,
    began: Callable[[Scene], None] = lambda scene: None,
) -> Report:  # fmt: skip
    """Runs a drill and returns its report. `began` receives the scene, with which it can abort.
    Raises QuorateError if the drill could not start, in which case nothing was changed."""
    queue = f"drill-{secrets.token_hex(4)}"
    report = Report(drill=kind.name, id=queue, summary=kind.summary, began=_now())
    if cell := await stay_in_cell(client):
        report.notes.append(f"This drill covers only the cell {cell}.")
    with tempfile.TemporaryDirectory(prefix=f"quorate-{queue}-") as folder:
        scene = Scene(client, options, queue, Path(folder), report, say, cell)
        began(scene)
        await scene.find_nodes()
        script = kind(scene)  # Create it first, so that a failure leaves no announcement.
        scene.announcement = await announce(client, kind.name, queue, options.minutes)
        say(f"drill {kind.name}: queue {queue}; to end it early: Ctrl-C or quorate drill abort")
        watch = asyncio.create_task(until_withdrawn(client, scene.announcement))
        watch.add_done_callback(partial(_withdrawn, scene))
        try:
            await _run_steps(scene, script.steps())
        finally:
            watch.cancel()
            try:
                await script.leave()
            finally:
                await _clean(scene)
    report.ended = _now()
    report.verdict = verdict(report.criteria, report.steps)
    return report


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _withdrawn(scene: Scene, watch: asyncio.Task[str]) -> None:
    if watch.cancelled():
        return
    error = watch.exception()
    scene.abort(watch.result() if error is None else f"the cluster cannot be watched: {error}")


async def _run_steps(scene: Scene, steps: Sequence[Step]) -> None:
    stopped = False
    for step in steps:
        if stopped and step.phase != "failback":
            scene.report.steps.append(StepRecord(step.phase, step.text, "skipped", 0.0))
            continue
        scene.say(f"{step.phase}: {step.text}")
        record = await _step(scene, step)
        scene.report.steps.append(record)
        if record.outcome != "done":
            scene.say(f"  {record.outcome}: {record.detail}")
            stopped = True
        elif record.detail:
            scene.say(f"  {record.detail}")


async def _step(scene: Scene, step: Step) -> StepRecord:
    """Runs one step and records its outcome. An abort does not interrupt failback, and unexpected
    exceptions are recorded instead of raised, so that the cluster is always put back."""
    can_abort = step.phase != "failback"
    if can_abort and scene.abort_reason.done():  # Do not start: it may inject the fault.
        return StepRecord(step.phase, step.text, "aborted", 0.0, scene.abort_reason.result())
    began = time.monotonic()
    work = asyncio.ensure_future(step.run())
    waiting: list[asyncio.Future[str | None]] = [work]
    if can_abort:
        waiting.append(scene.abort_reason)  # type: ignore[arg-type]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        if not work.done():
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
    took = time.monotonic() - began
    if work.cancelled() and scene.abort_reason.done():
        return StepRecord(step.phase, step.text, "aborted", took, scene.abort_reason.result())
    error = asyncio.CancelledError() if work.cancelled() else work.exception()
    if error is None:
        return StepRecord(step.phase, step.text, "done", took, work.result() or "")
    return StepRecord(step.phase, step.text, "failed", took, _reason_of(scene, error))


def _reason_of(scene: Scene, error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "it took too long"
    if isinstance(error, PROBLEMS):
        return str(error) or type(error).__name__
    scene.say("".join(traceback.format_exception(error)))
    return f"{type(error).__name__}: {error}"


async def _clean(scene: Scene) -> None:
    """Stops the workers and empties the drill's queue, whatever the outcome was."""
    await scene.crew.stop()
    try:
        left = await clean(scene.client, scene.queue)
    except PROBLEMS as error:
        left = [f"queue {scene.queue} could not be cleaned ({error}): run quorate drill abort"]
    scene.judge(holds("nothing of the drill is left", "nothing", "; ".join(left) or "nothing"))
