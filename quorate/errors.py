"""The exceptions of the SDK, so that callers catch classes instead of checking status codes.

`error_from_problem` converts the API's problem documents (RFC 9457). These exceptions never
indicate a bug in this package.
"""

from collections.abc import Mapping, Sequence
from math import isnan
from typing import Any

from .clients.durations import Duration, retry_delay_seconds
from .clients.texts.secret_masking import mask_urls
lazy from .wire.repairs import RepairPreview

RETRY_LATER_SECONDS_MAX = 86_400


class QuorateError(Exception):
    """The base class of all exceptions that Quorate raises deliberately.

    Attributes:
        message: The description, with credentials masked.
        code: A stable, machine-readable error code.
        status: The HTTP status, or 0 if there was no response.
        is_repeated: The refused request was a retry after a lost response, so the first try may
            have taken effect.
        preview: What a refused or unconfirmed repair would have done.
    """

    code = "error"
    is_repeated = False
    preview: RepairPreview | None = None

    def __init__(self, message: str, *, code: str | None = None, status: int = 0) -> None:
        self.message = mask_urls(message)
        super().__init__(self.message)
        self.status = status
        if code is not None:
            self.code = code


class Unavailable(QuorateError):
    """No node gave an answer within the retry budget (all down, no quorum, or overloaded)."""

    code = "unavailable"


class OutcomeUnknown(Unavailable):
    """The request may or may not have been applied, and repeating it blindly could do it twice."""

    code = "outcome_unknown"


class ReplyUnknown(OutcomeUnknown):
    """A message was stored, but its reply could not be read. Do not send the message again."""

    def __init__(self, message: str, *, job_id: str = "", message_id: str = "") -> None:
        advice = f"wait again with messages.reply({job_id!r}, {message_id!r})"
        super().__init__(
            f"message {message_id} was stored, but {message}; {advice}" if job_id else message
        )
        self.job_id, self.message_id = job_id, message_id


class ClientClosed(QuorateError):
    """The client was closed before this call; make a new one."""

    code = "client_closed"

    def __init__(
        self,
        message: str = "the client is closed: create a new client, or make the call before `close`",
    ) -> None:
        super().__init__(message)


class ClosedMeanwhile(ClientClosed, Unavailable):
    """The client was closed while this call waited for an answer."""

    def __init__(self, trouble: object = "") -> None:
        end = f": {trouble}" if trouble else ""
        super().__init__(f"the client was closed before a node had answered{end}")


class ValidationError(QuorateError):
    """The cluster rejected an invalid request.

    Attributes:
        errors: The cluster's description of each invalid field.
        pointer: The JSON pointer of the first invalid field.
    """

    code = "validation"

    def __init__(
        self,
        message: str,
        *,
        code: str | None = None,
        status: int = 422,
        pointer: str | None = None,
        errors: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        self.errors = [dict(error) for error in errors]
        if pointer is None and self.errors:
            pointer = self.errors[0].get("pointer")
        self.pointer = pointer
        field = (pointer or "").rpartition("/")[2]
        if field and field not in message:
            is_name = not field.isdigit() and field != "..."
            message = f"{field if is_name else pointer}: {message}"
        super().__init__(message, code=code, status=status)


class AccessDenied(QuorateError):
    """The API key is missing or invalid, or does not permit the operation."""

    code = "unauthorized"


class NotFound(QuorateError):
    """The job, schedule, worker or other resource does not exist."""

    code = "not_found"


class Conflict(QuorateError):
    """The resource already exists, or its state does not allow the operation."""

    code = "conflict"


class StaleAttempt(Conflict):
    """A report came from an attempt that is no longer the job's current attempt."""

    code = "stale_attempt"


class MailboxClosed(Conflict):
    """The message was not stored. `code` is `job_ended`, or `mailbox_closed` if the job lives but
    its function takes no more messages."""

    code = "mailbox_closed"


class MailboxFull(Conflict):
    """The message was not stored, because there is no room for it."""

    code = "mailbox_full"


class MessageRejected(QuorateError):
    """The function has refused the message, or the message did not fit the type that it expects.

    Attributes:
        job_id: The id of the job to which the message was sent.
        message_id: The id of the message.
    """

    code = "message_rejected"

    def __init__(self, message: str, *, job_id: str = "", message_id: str = "") -> None:
        super().__init__(message)
        self.job_id, self.message_id = job_id, message_id


class NoReply(QuorateError):
    """The job ended before its function replied.

    Attributes:
        job_id: The id of the job to which the message was sent.
        message_id: The id of the message.
        was_received: Whether the function had received the message.
    """

    code = "no_reply"

    def __init__(
        self, message: str, *, job_id: str = "", message_id: str = "", was_received: bool = False
    ) -> None:
        super().__init__(message)
        self.job_id, self.message_id, self.was_received = job_id, message_id, was_received


class HistoryAtRisk(Conflict):
    """Removing the member would lose finished jobs that only this member stores.

    Attributes:
        entries: The number of log entries whose finished jobs are at risk.
        is_passing: Other nodes are able to copy the jobs, so waiting helps.
    """

    code = "history_at_risk"

    def __init__(
        self, message: str, *, status: int = 409, entries: int = 0, is_passing: bool = False
    ) -> None:
        super().__init__(message, status=status)
        self.entries = entries
        self.is_passing = is_passing


class QueueFull(QuorateError):
    """The queue takes no more jobs for now; try again in `retry_after` seconds.

    Attributes:
        retry_after: The seconds to wait before the next submission.
    """

    code = "queue_full"

    def __init__(self, message: str, *, status: int = 429, retry_after: float = 1.0) -> None:
        super().__init__(message, status=status)
        self.retry_after = retry_after


class PayloadTooLarge(QuorateError):
    """The body or one payload exceeds the server's limit."""

    code = "payload_too_large"


class BatchRefused(QuorateError):
    """Some jobs of a batch were refused; the others were accepted and stay so.

    Attributes:
        ids: One id for each job of the batch, or None for a refused job.
        errors: The error of each refused job, by its index in the batch.
    """

    code = "batch_refused"

    def __init__(self, ids: Sequence[str | None], errors: Mapping[int, QuorateError]) -> None:
        first = next(iter(errors.items()), None)
        detail = f"; job {first[0]}: {first[1]}" if first else ""
        super().__init__(f"{len(errors)} of {len(ids)} jobs were refused{detail}")
        self.ids = list(ids)
        self.errors = dict(errors)


class JobFailed(QuorateError):
    """The job failed permanently: it has no retries left, or its error was not retryable.

    Its `__cause__` has the worker's traceback, if the caller may read the job's log. After
    `ctx.call`, the traceback is added when the exception leaves the function.

    Attributes:
        job_id: The id of the job.
        error_type: The type of the job's last error, such as the name of its exception.
        attempt: The number of the job's last attempt.
    """

    code = "job_failed"

    def __init__(self, message: str, *, job_id: str, error_type: str | None, attempt: int) -> None:
        super().__init__(message)
        self.job_id = job_id
        self.error_type = error_type
        self.attempt = attempt


class LockLost(QuorateError):
    """A lock's lease expired before it could be renewed, so another owner may hold the lock.

    Attributes:
        name: The name of the lock.
    """

    code = "lock_lost"

    def __init__(self, name: str) -> None:
        super().__init__(
            f"lock {name} is lost: its lease expired or the cluster refused to renew it"
        )
        self.name = name


class WorkflowFailed(JobFailed):
    """A workflow, chain or group failed; the message names the step.

    The attributes of `JobFailed` describe the job of that step, or of its first failed item. If no
    job has failed, as when a wait timed out, `job_id` is the run's id and `error_type` is None.

    Attributes:
        workflow_id: The id of the workflow's run.
    """

    code = "workflow_failed"

    def __init__(
        self,
        message: str,
        workflow_id: str,
        *,
        job_id: str | None = None,
        error_type: str | None = None,
        attempt: int = 0,
    ) -> None:
        job_id = job_id or workflow_id
        super().__init__(message, job_id=job_id, error_type=error_type, attempt=attempt)
        self.workflow_id = workflow_id


class JobCancelled(QuorateError):
    """The job, or the run of a workflow, was cancelled before it completed.

    Attributes:
        job_id: The id of the job or run.
    """

    code = "job_cancelled"

    def __init__(self, job_id: str, message: str | None = None) -> None:
        super().__init__(message or f"job {job_id} was cancelled")
        self.job_id = job_id


class JobSkipped(QuorateError):
    """The job was never run, because one of its dependencies did not complete.

    Attributes:
        job_id: The id of the job.
    """

    code = "job_skipped"

    def __init__(self, job_id: str, message: str | None) -> None:
        super().__init__(message or f"job {job_id} was skipped")
        self.job_id = job_id


class ResultTimeout(QuorateError, TimeoutError):
    """The wait for a result timed out. The job itself continues."""

    code = "result_timeout"


class Deadlock(ResultTimeout, Conflict):
    """A job's wait can never end, because its target needs the job to finish or release a lock."""

    code = "lock_circle"


class NonRetryable(QuorateError):
    """Raise this in a task to fail the job permanently, without retries."""

    code = "non_retryable"


class ReplayDiverged(QuorateError):
    """A durable function was stopped because its code does not match its saved steps, or has raised
    an unexpected exception between them while an undo was at stake. The job keeps its steps and
    waits, uses up no retry, and continues when the code is fixed."""

    code = "replay_diverged"


class FieldNotSaved(NonRetryable, AttributeError):
    """The code read a field of a step's error that could not be saved with the error."""

    code = "field_not_saved"


class TooManyWaiting(JobFailed, NonRetryable):
    """A job cannot get a slot, because all slots are held by jobs that wait for other jobs. The
    jobs that wait for it, directly or indirectly, fail without retries."""

    code = "too_many_waiting"


class BudgetSpent(JobFailed, NonRetryable):
    """The job did not start, because a budget with `when_spent="fail"` is spent. A job that waits
    for it and does not catch this error fails without retries."""

    code = "budget_spent"


class RetryLater(QuorateError):
    """Raise this in a task to run the job again later, without using up a retry.

    Args:
        seconds: The delay, as a duration or the value of a `Retry-After` header. It defaults to a
            minute, and is clamped to between zero and one day.
        reason: The exception's message.

    Attributes:
        retry_after_seconds: The delay, in seconds.
    """

    code = "retry_later"

    def __init__(self, seconds: Duration | None = None, reason: str = "") -> None:
        delay = 60.0 if seconds is None else retry_delay_seconds(seconds)
        if isnan(delay):
            raise ValueError("the delay of RetryLater must be a number of seconds, not nan")
        delay = min(max(delay, 0.0), RETRY_LATER_SECONDS_MAX)
        super().__init__(reason or f"runs again in {delay:g} s")
        self.retry_after_seconds = delay


class BeginAgain(NonRetryable):
    """Raise this in a durable function to restart it with `payload` and an empty step history
    (continue-as-new). Events that the function has not received yet are kept.

    Attributes:
        payload: The payload with which the function restarts.
    """

    code = "begin_again"

    def __init__(self, payload: Any = None) -> None:
        super().__init__("the function begins again, with a new payload")
        self.payload = payload


class PayloadInvalid(NonRetryable):
    """A payload or result does not match its declared type, or cannot be encoded as JSON."""

    code = "payload_invalid"


class TaskDefinitionError(QuorateError):
    """A decorated function cannot be a task (signature, annotation or options)."""

    code = "task_definition"


class NotCaughtUp(QuorateError):
    """The node is a member but does not vote yet; it will as soon as it has caught up."""

    code = "not_caught_up"


class WorkerRefused(QuorateError):
    """The node permanently refused the worker's registration."""

    code = "worker_refused"


_BY_CODE: dict[str, type[QuorateError]] = {
    "unauthorized": AccessDenied,
    "forbidden": AccessDenied,
    "unknown_key": NotFound,
    "unknown_job": NotFound,
    "unknown_schedule": NotFound,
    "unknown_worker": NotFound,
    "unknown_name": NotFound,
    "unknown_pool": NotFound,
    "unknown_member": NotFound,
    "conflict": Conflict,  # An entry of a batch has no HTTP status.
    "spans_shards": Conflict,
    "stale_attempt": StaleAttempt,
    "job_ended": MailboxClosed,
    "mailbox_closed": MailboxClosed,
    "mailbox_full": MailboxFull,
    "lock_circle": Deadlock,
    "payload_too_large": PayloadTooLarge,
    "no_quorum": Unavailable,
    "not_leader": Unavailable,
    "overloaded": Unavailable,
    "outcome_unknown": OutcomeUnknown,
}
_BY_STATUS: dict[int, type[QuorateError]] = {
    404: NotFound,
    409: Conflict,
    412: Conflict,
    413: PayloadTooLarge,
    503: Unavailable,
}
# The SDK calls only routes that its own release has, so these codes indicate an older node.
_OLDER_NODE_CODES = ("not_found", "method_not_allowed")


def error_from_problem(
    status: int, problem: Mapping[str, Any], retry_after: float | None = None
) -> QuorateError:
    """Return the exception for one problem document (or for one entry of a batch's `errors`)."""
    code = str(problem.get("code") or f"http_{status}")
    message = str(problem.get("detail") or problem.get("title") or code)
    if code in _OLDER_NODE_CODES:
        message = (
            "the node or its leader runs an older release that lacks this feature: upgrade "
            f"it ({message})"
        )
        path, _, _ = str(problem.get("instance")).rpartition("/v1/")
        if path:  # The configured URL already had a path, to which the client appended /v1/.
            message = (
                f"the configured node address must not include the path {path}: leave that out"
            )
    if status == 429 or code == "queue_full":
        return QueueFull(message, status=status, retry_after=retry_after or 1.0)
    if code in ("validation", "invalid_json", "idempotency_mismatch") or status in (400, 422):
        errors = problem.get("errors")
        return ValidationError(
            message,
            code=code,
            status=status,
            pointer=problem.get("pointer"),
            errors=errors if isinstance(errors, list) else (),
        )
    if code == HistoryAtRisk.code:
        entries = problem.get("entries_at_risk")
        return HistoryAtRisk(
            message,
            status=status,
            entries=entries if isinstance(entries, int) else 0,
            is_passing=bool(retry_after),
        )
    error_class = _BY_CODE.get(code) or _BY_STATUS.get(status, QuorateError)
    error = error_class(message, code=code, status=status)
    if preview := problem.get("preview"):
        from .wire import decoders
        from .wire.repairs import RepairPreview

        error.preview = decoders.convert(preview, RepairPreview)
    return error
