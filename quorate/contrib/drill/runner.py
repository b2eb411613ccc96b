"""Runs a drill's steps in order, handles aborts, and cleans up.

After a failed or aborted step, the remaining steps are skipped. The failback steps and the cleanup
always run.
"""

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
from .backup_and_disaster_recovery import BackupDrill, DisasterRecoveryDrill
from .base import Drill
from .cleanup import clean_up_queue
from .drill_context import DrillContext, Options
from .leader_failover import LeaderFailoverDrill
from .pass_criteria import values_equal
from .report import DrillReport, DrillStepResult, verdict
from .running_drill_marker import submit_marker_job, wait_for_marker_end
from .step import DrillStep
from .submit_and_sample_jobs import pin_to_cell
from .switchover_and_failover import RegionFailoverDrill, SwitchoverDrill
from .worker_loss import WorkerLossDrill

ProgressPrinter = Callable[[str], None]
PROBLEMS = (QuorateError, OSError, TimeoutError)


async def execute_drill(
    kind: type[Drill],
    client: Client,
    options: Options,
    print_progress: ProgressPrinter,
    began: Callable[[DrillContext], None] = lambda context: None,
) -> DrillReport:
    """Runs a drill and returns its report.

    The callback `began` receives the `DrillContext`, through which the caller can abort the drill.
    Raises QuorateError if the drill could not start, in which case nothing was changed.
    """
    queue = f"drill-{secrets.token_hex(4)}"
    report = DrillReport(drill=kind.name, id=queue, summary=kind.summary, began=_now())
    if cell := await pin_to_cell(client):
        report.notes.append(f"This drill covers only the cell {cell}.")
    with tempfile.TemporaryDirectory(prefix=f"quorate-{queue}-") as folder:
        context = DrillContext(
            client=client,
            options=options,
            queue=queue,
            folder=Path(folder),
            report=report,
            print_progress=print_progress,
            cell=cell,
        )
        began(context)
        await context.find_nodes()
        drill = kind(context)  # Create it first, so that a failure leaves no announcement.
        context.announcement = await submit_marker_job(client, kind.name, queue, options.minutes)
        print_progress(
            f"drill {kind.name}: queue {queue}; to end it early: Ctrl-C or quorate drill abort"
        )
        watch = asyncio.create_task(wait_for_marker_end(client, context.announcement))
        watch.add_done_callback(partial(_on_marker_ended, context))
        try:
            await _run_steps(context, drill.steps())
        finally:
            watch.cancel()
            try:
                await drill.leave()
            finally:
                await _clean(context)
    report.ended = _now()
    report.verdict = verdict(report.criteria, report.steps)
    return report


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _on_marker_ended(context: DrillContext, watch: asyncio.Task[str]) -> None:
    if watch.cancelled():
        return
    error = watch.exception()
    context.abort(watch.result() if error is None else f"the cluster cannot be watched: {error}")


async def _run_steps(context: DrillContext, steps: Sequence[DrillStep]) -> None:
    stopped = False
    for step in steps:
        if stopped and step.phase != "failback":
            context.report.steps.append(DrillStepResult(step.phase, step.text, "skipped", 0.0))
            continue
        context.print_progress(f"{step.phase}: {step.text}")
        record = await _run_step(context, step)
        context.report.steps.append(record)
        if record.outcome != "done":
            context.print_progress(f"  {record.outcome}: {record.detail}")
            stopped = True
        elif record.detail:
            context.print_progress(f"  {record.detail}")


async def _run_step(context: DrillContext, step: DrillStep) -> DrillStepResult:
    """Runs one step and records its outcome. An abort does not interrupt failback, and unexpected
    exceptions are recorded instead of raised, so that the cluster is always put back."""
    can_abort = step.phase != "failback"
    if can_abort and context.abort_reason.done():  # Do not start: it may inject the fault.
        return DrillStepResult(step.phase, step.text, "aborted", 0.0, context.abort_reason.result())
    started_at = time.monotonic()
    task = asyncio.ensure_future(step.run())
    waiting: list[asyncio.Future[str | None]] = [task]
    if can_abort:
        waiting.append(context.abort_reason)  # type: ignore[arg-type]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    elapsed = time.monotonic() - started_at
    if task.cancelled() and context.abort_reason.done():
        return DrillStepResult(
            step.phase, step.text, "aborted", elapsed, context.abort_reason.result()
        )
    error = asyncio.CancelledError() if task.cancelled() else task.exception()
    if error is None:
        return DrillStepResult(step.phase, step.text, "done", elapsed, task.result() or "")
    return DrillStepResult(step.phase, step.text, "failed", elapsed, _reason_of(context, error))


def _reason_of(context: DrillContext, error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "it took too long"
    if isinstance(error, PROBLEMS):
        return str(error) or type(error).__name__
    context.print_progress("".join(traceback.format_exception(error)))
    return f"{type(error).__name__}: {error}"


async def _clean(context: DrillContext) -> None:
    """Stops the workers and empties the drill's queue, whatever the outcome was."""
    await context.pool.stop()
    try:
        leftovers = await clean_up_queue(context.client, context.queue)
    except PROBLEMS as error:
        leftovers = [
            f"queue {context.queue} could not be cleaned ({error}): run quorate drill abort"
        ]
    context.judge(
        values_equal("nothing of the drill is left", "nothing", "; ".join(leftovers) or "nothing")
    )


# -- drill registry --------------------------------------------------------------------------------
# Maps the name of each drill command to its script.

SCRIPTS: dict[str, type[Drill]] = {
    script.name: script
    for script in (
        LeaderFailoverDrill,
        SwitchoverDrill,
        RegionFailoverDrill,
        WorkerLossDrill,
        BackupDrill,
        DisasterRecoveryDrill,
    )
}
