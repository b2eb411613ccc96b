"""Runs a plain function in a pool process, where a crash, hang or long computation affects no other
job.

A stop first sets `ctx.cancelled`. If the function continues, its process is killed.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable
from typing import Any

import msgspec

from ..application.attempts.exception_reports import ReportedRemoteError
from ..application.context import Context, GetContext
from ..application.durable.refused_task_results import ResultRefused
from ..application.durable.stream_chunks import invalidate_chunks
from ..application.tasks import Task
from ..clients.payloads import PayloadWithSecrets, PayloadWithTypes, with_payload_types
from ..errors import BeginAgain, NonRetryable, TaskDefinitionError
from . import process_messages as wire
from .base import Executor, NeverStarted, ProcessCrashed, Tools
from .durable_step_relay import ProcessStepRelay
from .job_process_meters import JobMeter
from .job_processes import kill_with_descendants
from .pool_process_handle import PoolProcess, ProcessGone
from .process_child import find


class Stopped(ReportedRemoteError):
    """Carries the stack of a function at the time of its timeout."""

    def __init__(self, where: str) -> None:
        super().__init__(where)
        self.traceback_text = where


class RemoteError(ReportedRemoteError):
    """An exception that the function has raised in its process."""

    def __init__(self, failed: wire.Failed) -> None:
        super().__init__(failed.message)
        self.error_type = failed.error_type
        self.traceback_text = failed.traceback
        self.postpones = failed.postpones
        self.is_outage = failed.is_outage
        self.keeps_backoff = failed.keeps_backoff
        if failed.retry_after_ms is not None:
            self.retry_after_seconds = failed.retry_after_ms / 1000


class FinalRemoteError(RemoteError, NonRetryable):
    """A `RemoteError` after which the job is not retried."""


class ProcessFunction(Executor):
    """The executor of a task that runs in a pool process, which finds it by module and name."""

    is_plain = True

    def __init__(self, task: Task[Any], tools: Tools) -> None:
        self._name = task.name
        self._module = task.function.__module__
        self._tools = tools
        module = sys.modules.get(self._module)
        if module is None or find(vars(module), task.name) is not task:
            raise TaskDefinitionError(
                f"task {task.name} runs in a process of its own, which has to find it by importing "
                f"{self._module}: define it there, not in a function that is called later"
            )
        tools.processes().modules.add(self._module)
        app_module = task.app._import_path.partition(":")[0] or task.app.module
        if app_module in sys.modules and app_module != "__main__":
            tools.processes().first_modules.add(app_module)

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """Runs the job in a pool process, which also decodes the payload."""
        return self._run(payload, get_context())

    async def _run(self, payload: bytes, context: Context) -> Any:
        pool = self._tools.processes()
        try:
            process = await context._while_paused(pool.take())
        except ProcessGone as error:
            raise ProcessCrashed(str(error)) from None
        except asyncio.CancelledError:
            error_class = asyncio.CancelledError if pool.is_broken else NeverStarted
            raise error_class("the job was cancelled while no process was ready for it") from None
        try:
            context.admit()
        except NeverStarted:
            pool.release(process)
            raise
        timeout_stacks: list[str] = []
        returned: list[wire.Returned] = []
        awaited: set[int] = set()  # the children in other sessions that the function waits for
        try:
            outcome = await self._run_in_process(
                process, payload, context, timeout_stacks, returned, awaited
            )
        except ProcessGone as error:
            await pool.drop(process)
            if returned:
                context._report_killed_children()
                return _output_of(returned[0], context)
            raise ProcessCrashed(str(error)) from None
        except asyncio.CancelledError:
            await asyncio.shield(pool.drop(process))
            if returned:
                context._report_killed_children()
                return _output_of(returned[0], context)
            raise asyncio.CancelledError from (
                Stopped(timeout_stacks[0]) if timeout_stacks else None
            )
        except BaseException:
            await asyncio.shield(pool.drop(process))
            raise
        finally:
            await kill_with_descendants(awaited)
        pool.release(process)
        if isinstance(outcome, wire.Halted):
            if not context._cancelled:  # Only the function knew that its job is cancelled.
                context.begin_clean_up()
            raise asyncio.CancelledError from (
                Stopped(timeout_stacks[0]) if timeout_stacks else None
            )
        return _result_of(outcome, context)

    async def _run_in_process(  # noqa: PLR0912  (one branch for each type of message)
        self,
        process: PoolProcess,
        payload: bytes,
        context: Context,
        timeout_stacks: list[str],
        returned: list[wire.Returned],
        awaited: set[int],
    ) -> wire.Ended:
        left_seconds = max(context.stop_at - time.monotonic(), 0.001) if context.stop_at else 0.0
        process.send(
            wire.Run(
                module=self._module,
                name=self._name,
                job_number=context.job_number,
                attempt=context.attempt,
                queue=context.queue,
                failures=context.failures,
                max_retries=context.max_retries,
                worker_id=context.worker_id,
                left_seconds=left_seconds,
                payload=bytes(payload),
                checkpoint=context.left,
                secrets=payload.secrets if isinstance(payload, PayloadWithSecrets) else (),
                trace_seed=context.trace_seed,
                trace_below=context.trace_below,
                origin=context.origin,
                logical_time=context.logical_time,
                public_id=context.find_public_id(),
                feeds_job=context._feeds_job,
                stops_for_result=context._stops_for_result,
                as_parent=context._as_parent,
                may_leave_early=context._may_leave_early,
                has_locks=context._has_locks,
                has_past=context._is_replaying,
                hides_logical_time=context._hides_logical_time,
                feeds_with_types=context._feeds_with_types,
                payload_types=payload.types if isinstance(payload, PayloadWithTypes) else "",
                progress_timeout_seconds=(
                    None if context._progress_timer is None else context._progress_timer.seconds
                ),
            )
        )
        stop_task = asyncio.create_task(self._forward_stop(process, context))
        steps = context.in_process = ProcessStepRelay(context, process)
        lock_waits = 0
        usage: wire.UsageReport | None = None
        # The sandbox keeps a process from resetting its peak.
        meter = JobMeter(process.group, process.cpu_us, has_own_peak=self._tools.sandbox is None)
        self._tools.job_meters[context.key] = meter
        try:
            while True:
                message = await process.read()
                if isinstance(message, wire.Ended):
                    steps.note_end()
                    awaited.clear()  # The process has dealt with its children.
                    return message
                if isinstance(message, wire.TimeoutStack):
                    timeout_stacks += [message.text] if message.text else []
                elif isinstance(message, wire.Returned):
                    context.has_returned = context._is_after_return = True
                    returned.append(message)
                elif isinstance(message, wire.ChildWait):
                    (awaited.add if message.is_awaited else awaited.discard)(message.pid)
                elif isinstance(message, wire.LockWait):
                    lock_waits += message.more
                    self._lend_slot(context, message.more)
                elif isinstance(message, wire.StoreRequest):
                    steps.ask(message)
                elif isinstance(message, wire.DeadlinePostponed):
                    context.step_store().postpone_deadline(message.is_postponed)
                elif isinstance(message, wire.UsageReport):
                    usage = message
                    process.cpu_us = message.process_cpu_us
                elif isinstance(message, wire.Suspended):
                    context.leave([])
                else:
                    await _forward_report(message, context)
        finally:
            stop_task.cancel()
            self._tools.job_meters.pop(context.key, None)
            _report_usage(context, usage, meter)
            steps.close()
            if lock_waits:
                self._lend_slot(context, -lock_waits)

    def _lend_slot(self, context: Context, more: int) -> None:
        self._tools.processes().lend(more)
        context._waits_for_lock(more)

    async def _forward_stop(self, process: PoolProcess, context: Context) -> None:
        await context._wait_cancelled()
        reason = context._stop_reason or "cancelled"
        process.send(wire.Stop(reason, context.has_saved_step, context._has_resume_point))


def _report_usage(context: Context, usage: wire.UsageReport | None, meter: JobMeter) -> None:
    """A process that has crashed, or is about to be killed, has sent no figures of its own."""
    if usage is not None:
        cpu_us = max(usage.cpu_us, meter.cpu_us)
        context.has_used(cpu_us, max(usage.memory_bytes, meter.memory_bytes))
        return
    meter.read()
    if meter.memory_bytes:
        context.has_used(meter.cpu_us, meter.memory_bytes)


def _result_of(
    outcome: wire.Done | wire.Restarted | wire.Refused | wire.Failed, context: Context
) -> msgspec.Raw | None:
    if isinstance(outcome, wire.Restarted):
        raise BeginAgain(with_payload_types(outcome.payload, outcome.payload_types))
    if isinstance(outcome, wire.Refused):
        raise ResultRefused(outcome.refusal)
    if isinstance(outcome, wire.Failed):
        raise (RemoteError if outcome.retryable else FinalRemoteError)(outcome)
    context._has_seen_stop = outcome.has_seen_stop
    return _output_of(outcome, context)


def _output_of(message: wire.Done | wire.Returned, context: Context) -> msgspec.Raw | None:
    context._output_types = message.output_types
    return None if message.output is None else msgspec.Raw(message.output)


async def _forward_report(  # noqa: PLR0912  (one branch for each type of message)
    message: wire.ToWorker, context: Context
) -> None:
    """Passes a report from the process on to the job's context."""
    if isinstance(message, wire.ProgressReport):
        context.progress(message.fraction, message.message)
    elif isinstance(message, wire.LogLine):
        context.log(message.text)
    elif isinstance(message, wire.StreamChunk):
        if message.text is None:
            invalidate_chunks(context, message.step)
        else:
            await context.pass_piece(message.step, message.text)
    elif isinstance(message, wire.Checkpoint):
        context.keep_work(message.state)
    elif isinstance(message, wire.CostReport):
        # Only the process knows whether the function is replaying.
        context._port.report_used(context, message.key, message.amount)
    elif isinstance(message, wire.ProgressPause):
        context._pause_progress_timer(message.more)
    elif isinstance(message, wire.ReplayProgress) and context._progress_timer is not None:
        context._progress_timer.renew()
    elif isinstance(message, wire.ResumePoint):
        context._note_resume_point()
    elif isinstance(message, wire.KilledChildren):
        context._report_killed_children()
    elif isinstance(message, wire.LeaveEarly):
        context._leave_early(may_finish=message.may_finish)
    elif isinstance(message, wire.PublicIdRead):
        context._note_public_id_read()
