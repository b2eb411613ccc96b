"""Stops a workflow step that cannot read the result of an earlier step, if its failure would start
undos.

A result of plain JSON is not compared with its own annotation, because its receivers may accept it
all the same. The receiver's function has not been called, so it saves no record. Each later attempt
decodes the payload again.
"""

import asyncio

from ..application.arguments.argument_fit import fit_of
from ..application.attempts.exception_reports import type_name
from ..application.durable.refused_results import ACCEPT
from ..application.task_kind_validation import ENGINE_KINDS
from ..errors import PayloadInvalid, QuorateError, ReplayDiverged
from ..wire.durable_values import JOB_NOTES
from .argument_checks import refusal_of
from .running_attempt import RunningAttempt


async def stop_if_unreadable(run: RunningAttempt, error: BaseException) -> BaseException:
    """Returns the error that stops the job if its payload has caused `error`, or else `error`."""
    if not (problem := _problem_of(run, error)):
        return error
    store = run.context().step_store()
    try:
        # The cluster stops only a declared function. Without steps, a cancellation ends it at once.
        if all(each.name in JOB_NOTES for each in (await store.read(0)).items):
            store.cleans_up = False
        await store.begin()
        if (await store.read(0)).is_accepted:  # This read sends the declaration.
            return error
    except (asyncio.CancelledError, QuorateError) as interruption:
        return interruption
    return ReplayDiverged(
        f"The step {run.definition.name!r} has not started, because it cannot read the result of "
        f"an earlier step: {problem.rstrip('.')}. Annotate its parameter to accept that result, "
        f"and the job continues. To let the step fail, which starts the undos, use {ACCEPT}."
    )


def _problem_of(run: RunningAttempt, error: BaseException) -> str:
    check, task = run.definition.fit, run.definition.executor.task
    if check is None or not check.stops_for_input or task is None or task.kind in ENGINE_KINDS:
        return ""
    if type_name(error) != PayloadInvalid.__name__ or run.stop_reason is not None:
        return ""
    payload = run.resolved_payload if run.definition.needs_preparation else run.payload
    if payload is None or refusal_of(run, error):  # Another version gets the job first.
        return ""
    return fit_of(task, payload, task._contract.text).problem
