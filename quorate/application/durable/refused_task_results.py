"""Stops a job whose function has returned a refused result, if its failure would affect other work.

The attempt saves one `RefusedResult` about the name `TASK_RESULT`, with the result's JSON. A later
attempt does not call the function. It completes the job with that JSON if the return annotation
reads it (see refused_results.py), and otherwise stops again.

The tasks of external engines fail instead. An operator can accept a lost result, which calls the
function again, but not a result that does not fit its annotation.

A result above the limit for outputs is saved like a step's result. The job continues once its
worker has a store, `output_max_bytes` is higher, or the task is annotated `-> None`. Workers check
only results above 64 KiB, so with a lower `output_max_bytes` a smaller result fails its job.

In a workflow with undos, a result of plain JSON is checked by the step that receives it. If the
result does not fit, that step stops before its function is called, or fails with `PayloadInvalid`
after `--accept-changes`. A step also stops if it returns no list for a step with `each`, unless the
step with `each` has a condition or further predecessors, in which case that step fails.
"""

from collections.abc import Sequence
from types import NoneType
from typing import Any

from msgspec import Raw, json
from msgspec.structs import replace

from ...errors import PayloadInvalid, QuorateError, ReplayDiverged, RetryLater
from ...wire.durable import STEP_BYTES_MAX, StepView
from ...wire.durable_values import ADDED, JOB_NOTES, REFUSED_RESULT, TASK_RESULT, RefusedResult
from ...wire.moves import CompletedMove
from ...wire.workers import SMALL_OUTPUT_BYTES
from ..attempts.checkpoints import CheckpointRefused
from ..task_kind_validation import ENGINE_KINDS
from . import refused_results
from . import step_names as names
from .refused_results import Producer
from .step_result_encoding import StepRefused
from .step_store_interface import Store
lazy from ..context import Context
lazy from ..tasks import Task
lazy from .function_attempt import Function

KEY = names.read(TASK_RESULT)
REFUSAL_NAME = [TASK_RESULT, REFUSED_RESULT]
SETTLED_NAME = [TASK_RESULT, REFUSED_RESULT, ADDED]


class ResultRefused(Exception):
    """Carries a refusal from the end of the function to `stop`."""

    def __init__(self, refusal: RefusedResult) -> None:
        self.refusal = refusal


def stops_job(context: Context, task: Task[Any] | None) -> bool:
    """Returns whether a refused result stops the job, because a failure would affect other work."""
    if task is None or task.kind in ENGINE_KINDS:
        return False
    if context.in_process is not None and (context.has_saved_step or context._is_replaying):
        return True  # Only the pool process knows the function's calls.
    return context._stops_for_result or (context.has_steps and bool(context.function().calls))


def error_for(
    context: Context, task: Task[Any] | None, error: PayloadInvalid, value: Any
) -> Exception:
    """Returns what to raise for a refused result."""
    if task is None or not stops_job(context, task):
        return error
    producer = _producer(task.name)
    refusal, text = refused_results.refusal_of(
        producer, task.signature().result, value, error, context._secrets
    )
    return ResultRefused(replace(refusal, result=text.decode()))


def without_secrets(context: Context, task: Task[Any] | None, output: bytes) -> bytes:
    """Returns the output to store. A result with a secret of the job is refused, and not saved."""
    try:
        return output if context._secrets is None else context._secrets.checked(output, "result")
    except PayloadInvalid as error:
        if not stops_job(context, task):
            raise
        raise ResultRefused(refused_results.lost_result(_producer(context.name), error)) from None


def for_size(context: Context, output: bytes, error: QuorateError, *, is_saved: bool) -> Exception:
    """Returns what to raise for a valid result that cannot become the job's output. `is_saved` says
    that it is the `saved_result`."""
    if len(output) > STEP_BYTES_MAX:
        return ResultRefused(refused_results.lost_result(_producer(context.name), error))
    problem = (
        f"The task {context.name!r} has run, but the cluster has not taken its saved result as "
        f"the output: {error}. Start the worker with --large-outputs, and the job continues."
    )
    refusal = RefusedResult(
        TASK_RESULT,
        problem,
        result=output.decode(),
        is_too_large=True,
        result_types=context._output_types,
    )
    return _halt(context.function(), refusal) if is_saved else ResultRefused(refusal)


def require_list(context: Context, task: Task[Any] | None, output: bytes | None) -> None:
    """Raises ResultRefused unless a step with `each` can go through the output."""
    if (output or b"").lstrip().startswith(b"[") or not stops_job(context, task):
        return
    problem = (
        f"The task {context.name!r} has run, but its result is no list, which a later step with "
        f"`each` needs. Fix the task, and use {refused_results.ACCEPT} to run it again with the "
        "same idempotency key."
    )
    raise ResultRefused(RefusedResult(TASK_RESULT, problem, is_lost=True, is_unfinished=True))


def for_checkpoint(context: Context, error: BaseException | None) -> ResultRefused | None:
    """Returns the refusal that stops a job without steps, if the error is a refused checkpoint and
    a failure would affect other work."""
    if not (isinstance(error, CheckpointRefused) and context._stops_for_result):
        return None
    if context.has_steps and context.function().calls:
        return None
    return ResultRefused(refused_results.unfinished(_producer(context.name), error))


async def stop(function: Function, refusal: RefusedResult) -> Exception:
    """Saves the refusal, and returns the attempt's error. If the job has no room for the record, it
    fails, because a stopped job without the record would run again."""
    await function.read_journal()  # The cluster stops only a function that has declared itself.
    try:
        await _save(function, refusal)
    except StepRefused as error:
        refusal = refused_results.lost_result(_producer(function.context.name), error)
        await _save(function, refusal)
    return ReplayDiverged(refusal.problem)


async def _save(function: Function, refusal: RefusedResult) -> None:
    name, value = json.encode(REFUSAL_NAME), Raw(json.encode(refusal))
    await function.send_move(CompletedMove(name=name, value=value, began=function.journal.known))


def is_own_record(record: StepView) -> bool:
    return record.name in (REFUSAL_NAME, SETTLED_NAME)


def replaces_function(records: Sequence[StepView]) -> bool:
    """Returns whether a refused result decides the next attempt, in place of the function. A
    cancelled function is replayed all the same, because only a replay finds its undos."""
    own = [each.name for each in records if is_own_record(each)]
    if own[-1:] != [REFUSAL_NAME]:
        return False
    others = [each for each in records if not (is_own_record(each) or each.name in JOB_NOTES)]
    kinds = {each.kind for each in others}
    return "cancellation" not in kinds or kinds <= {"cancellation", "clean_up"}


async def read_records(store: Store) -> list[StepView]:
    """Reads the job's records beside its `Function`, because a pool process may replay them."""
    records: list[StepView] = []
    after: str | None = "0"
    while after is not None:
        page = await store.read(int(after))
        records += page.items
        after = page.next_cursor
    return records


async def saved_result(function: Function, task: Task[Any]) -> bytes:
    """Returns the job's output, if the refusal `replaces_function`. Raises ReplayDiverged if this
    code cannot use it, and RetryLater if an operator has asked to run the function again."""
    journal, codec = function.journal, task.signature().result
    function.is_replayed = False
    await function.read_journal()
    record, refusal = journal.refusals[KEY]
    text = refusal.result.encode() or b"null"
    if not journal.has_new_payload:
        if codec.kind in (None, NoneType) and len(text) > SMALL_OUTPUT_BYTES:
            return b"null"
        if refusal.is_too_large:
            function.context._output_types = refusal.result_types
            return text  # The worker checks its size again.
        if refused_results.is_usable(refusal, codec, text):
            return text
        if not journal.is_accepted(record):
            raise _halt(function, refusal)
        if not refusal.is_lost:
            if refused_results.layout_of_copy(codec, text) is None:
                raise _halt(function, refusal)
            return text
    function.refusals.settle(KEY)
    await function.decisions.save()
    raise RetryLater(0, "the task runs again, because its refused result was given up")


def _halt(function: Function, refusal: RefusedResult) -> Exception:
    error = function.status.halted = ReplayDiverged(refusal.problem)
    return error


def _producer(task_name: str) -> Producer:
    return Producer(KEY, "task", task_name)
