"""Every way a call can fail, as a class, so that callers catch meanings instead of status codes.

Translates problem documents (RFC 9457) once, here. Never raised for a bug in this package.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isnan
from typing import Any

from .clients.durations import Duration, pause_seconds
from .clients.texts.masking import masked

RETRY_LATER_SECONDS_MAX = 86_400


class QuorateError(Exception):
    """Base of everything this package raises on purpose. `is_repeated`: an answer was lost before,
    so what is refused here may have been done by that first request."""

    code = "error"
    is_repeated = False

    def __init__(self, message: str, *, code: str | None = None, status: int = 0) -> None:
        self.message = masked(message)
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


class ClientClosed(QuorateError):
    """The client was closed before this call; make a new one."""

    code = "client_closed"

    def __init__(
        self, message: str = "the client is closed: make a new one, or call before `close`"
    ) -> None:
        super().__init__(message)


class ClosedMeanwhile(ClientClosed, Unavailable):
    """The client was closed while this call waited for an answer."""

    def __init__(self, trouble: object = "") -> None:
        end = f": {trouble}" if trouble else ""
        super().__init__(f"the client was closed before a node had answered{end}")


class ValidationError(QuorateError):
    """The request was refused as malformed; `pointer` is the JSON pointer of the first offender."""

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
    """The cluster asks for a key, or this one may not do that."""

    code = "unauthorized"


class NotFound(QuorateError):
    """No such job, schedule or worker."""

    code = "not_found"


class Conflict(QuorateError):
    """The thing exists already, or its state does not allow the operation."""

    code = "conflict"


class StaleAttempt(Conflict):
    """The attempt that reported is no longer the one that holds the job."""

    code = "stale_attempt"


class MailboxClosed(Conflict):
    """The message was not stored. `code` is `job_ended`, or `mailbox_closed` if the job lives but
    its function takes no more messages."""

    code = "mailbox_closed"


class MailboxFull(Conflict):
    """The message was not stored, because there is no room for it."""

    code = "mailbox_full"


class MessageRejected(QuorateError):
    """The function has refused the message, or the message did not fit the type that it expects."""

    code = "message_rejected"

    def __init__(self, message: str, *, job_id: str = "", message_id: str = "") -> None:
        super().__init__(message)
        self.job_id, self.message_id = job_id, message_id


class NoReply(QuorateError):
    """The job has ended before its function replied. `was_received`: it had got the message."""

    code = "no_reply"

    def __init__(
        self, message: str, *, job_id: str = "", message_id: str = "", was_received: bool = False
    ) -> None:
        super().__init__(message)
        self.job_id, self.message_id, self.was_received = job_id, message_id, was_received


class HistoryAtRisk(Conflict):
    """Finished jobs would be lost with the member: nobody else has what `entries` log entries
    finished. `is_passing`: the others can fetch it, so waiting helps."""

    code = "history_at_risk"

    def __init__(
        self, message: str, *, status: int = 409, entries: int = 0, is_passing: bool = False
    ) -> None:
        super().__init__(message, status=status)
        self.entries = entries
        self.is_passing = is_passing


class QueueFull(QuorateError):
    """The queue takes no more jobs for now; try again in `retry_after` seconds."""

    code = "queue_full"

    def __init__(self, message: str, *, status: int = 429, retry_after: float = 1.0) -> None:
        super().__init__(message, status=status)
        self.retry_after = retry_after


class PayloadTooLarge(QuorateError):
    """The body or one payload exceeds the server's limit."""

    code = "payload_too_large"


class BatchRefused(QuorateError):
    """Some jobs of a batch were refused; the others were accepted and stay so.

    `ids` has one entry per job (None where refused), `errors` maps the index to its error.
    """

    code = "batch_refused"

    def __init__(self, ids: Sequence[str | None], errors: Mapping[int, QuorateError]) -> None:
        first = next(iter(errors.items()), None)
        detail = f"; job {first[0]}: {first[1]}" if first else ""
        super().__init__(f"{len(errors)} of {len(ids)} jobs were refused{detail}")
        self.ids = list(ids)
        self.errors = dict(errors)


class JobFailed(QuorateError):
    """The job ended as failed: its attempts are used up or its error was final."""

    code = "job_failed"

    def __init__(self, message: str, *, job_id: str, error_type: str | None, attempt: int) -> None:
        super().__init__(message)
        self.job_id = job_id
        self.error_type = error_type
        self.attempt = attempt


class LockLost(QuorateError):
    """The lock's time was up, as it could not be renewed: somebody else may have it now."""

    code = "lock_lost"

    def __init__(self, name: str) -> None:
        super().__init__(f"lock {name} is lost: it could not be renewed in time")
        self.name = name


class WorkflowFailed(QuorateError):
    """The workflow ended as failed or cancelled; the message names the step."""

    code = "workflow_failed"

    def __init__(self, message: str, workflow_id: str) -> None:
        super().__init__(message)
        self.workflow_id = workflow_id


class JobCancelled(QuorateError):
    """The job was cancelled before it completed."""

    code = "job_cancelled"

    def __init__(self, job_id: str) -> None:
        super().__init__(f"job {job_id} was cancelled")
        self.job_id = job_id


class JobSkipped(QuorateError):
    """The job was never run: it expired in the queue or its schedule skipped it."""

    code = "job_skipped"

    def __init__(self, job_id: str, message: str | None) -> None:
        super().__init__(message or f"job {job_id} was skipped")
        self.job_id = job_id


class ResultTimeout(QuorateError, TimeoutError):
    """The job was not finished when the caller's patience ended; the job itself goes on."""

    code = "result_timeout"


class Deadlock(ResultTimeout, Conflict):
    """What a job waits for would never come: it needs a lock of the job itself, or its end."""

    code = "lock_circle"


class NonRetryable(QuorateError):
    """Raised by a task to say: trying again cannot help."""

    code = "non_retryable"


class FieldNotSaved(NonRetryable, AttributeError):
    """The code read a field of a step's error that could not be saved with the error."""

    code = "field_not_saved"


class TooManyWaiting(JobFailed, NonRetryable):
    """The job got no slot, as jobs that wait for others hold all of them. Who waited for it fails
    at once, and so do those that wait for that one: else each would be tried again."""

    code = "too_many_waiting"


class RetryLater(QuorateError):
    """Raised by a task to say: not now. The job runs again after that time, and no retry is used
    up: at once if it has passed already, and after a day at the latest.

    `seconds` may be the text of a header `Retry-After`, a date too; None is a minute."""

    code = "retry_later"

    def __init__(self, seconds: Duration | None = None, reason: str = "") -> None:
        after = 60.0 if seconds is None else pause_seconds(seconds)
        if isnan(after):
            raise ValueError("when shall the job run again? nan is no number of seconds")
        after = min(max(after, 0.0), RETRY_LATER_SECONDS_MAX)
        super().__init__(reason or f"runs again in {after:g} s")
        self.retry_after_seconds = after


class BeginAgain(NonRetryable):
    """Raised by a durable function that has no end: it begins anew, with this payload and without
    any steps behind it. Events that it has not got yet stay."""

    code = "begin_again"

    def __init__(self, payload: Any = None) -> None:
        super().__init__("the function begins again, with a new payload")
        self.payload = payload


class PayloadInvalid(NonRetryable):
    """The payload does not fit what the task declares."""

    code = "payload_invalid"


class TaskDefinitionError(QuorateError):
    """A decorated function cannot be a task (signature, annotation or options)."""

    code = "task_definition"


class NotCaughtUp(QuorateError):
    """The node is a member but does not vote yet; it will as soon as it has caught up."""

    code = "not_caught_up"


class WorkerRefused(QuorateError):
    """The node refused the worker's registration for good."""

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
    "conflict": Conflict,  # as one entry of a batch, which has no status of its own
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
# This package asks for nothing that nodes of its own release do not have.
_OLDER_NODE = ("not_found", "method_not_allowed")


def error_from_problem(
    status: int, problem: Mapping[str, Any], retry_after: float | None = None
) -> QuorateError:
    """The exception for one problem document (or for one entry of a batch's `errors`)."""
    code = str(problem.get("code") or f"http_{status}")
    message = str(problem.get("detail") or problem.get("title") or code)
    if code in _OLDER_NODE:
        message = f"the node or its leader is of a release without this: upgrade it ({message})"
        path, _, _ = str(problem.get("instance")).rpartition("/v1/")
        if path:  # the client's own part was put behind it
            message = f"the address of a node ends before {path}: leave that out"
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
    kind = _BY_CODE.get(code) or _BY_STATUS.get(status, QuorateError)
    return kind(message, code=code, status=status)
