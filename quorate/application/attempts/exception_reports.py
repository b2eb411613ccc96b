"""Describes a failed attempt: the message, type and traceback of its exception."""

import logging
import sys
import threading
import traceback
from asyncio import CancelledError
from collections import deque
from collections.abc import Iterator
from concurrent import futures
from contextlib import suppress
from itertools import islice
from math import isnan
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from ...clients.durations import retry_delay_seconds
from ...clients.texts import escape_surrogates
from ...clients.texts.secret_masking import SecretMask, mask_urls
from ...errors import JobFailed, NonRetryable, PayloadInvalid, RetryLater
from .attempt_log_buffer import LOG_BYTES_MAX
from .outages import ClassifiedError, header_delay_seconds

TRACEBACK_FRAMES = 6
MESSAGE_CHARS_MAX = 2000  # of the exception message that is sent to the cluster
# Of chained and grouped exceptions. Python needs a second to format a few thousand.
EXCEPTIONS_MAX = 100
EXCEPTIONS_SHOWN = 10  # how many are listed if there are more than EXCEPTIONS_MAX
RECORD_CHARS_MAX = 64 * 1024  # of a traceback in the worker's own log
RETRY_AFTER_SECONDS_MAX = 86_400
HERE = str(Path(__file__).parents[2])
BUILT_IN = (
    "quorate.executors.",
    "quorate.worker.",
    "quorate.contrib.engines.",
    "quorate.application.durable.interruptible_thread_call",
    "quorate.utils.minimal_thread_pool",
)
THREADS = str(Path(futures.__file__).parent)

MESSAGE_SUFFIX = "_quorate_message_suffix"
NO_MASK = SecretMask()


class ReportedRemoteError(ClassifiedError):
    """Stands in for an exception that another process raised and has already logged. Code must
    check the class, because a user's exception may have attributes with the same names."""

    error_type = ""
    traceback_text = ""
    postpones = False


class UndoPostponed(RetryLater):
    """An undo is tried again later, and the attempt cannot wait because it has timed out."""


class AttemptTimedOut(NonRetryable):
    """The saved error of a job whose undos outlast the attempt that has timed out."""


def extend_message(error: BaseException, text: str) -> None:
    """Appends text to the message that the job reports, and keeps the exception's type."""
    vars(error)[MESSAGE_SUFFIX] = f" ({text[: MESSAGE_CHARS_MAX // 2]})"


def exception_message(error: BaseException) -> str:
    """Returns the exception's message, cut to the cluster's limit. Never raises."""
    try:
        suffix: str = vars(error).get(MESSAGE_SUFFIX, "")
        return (str(error) + _members_text(error))[: MESSAGE_CHARS_MAX - len(suffix)] + suffix
    except BaseException as str_error:  # A user's class may have a broken __str__.
        return f"{type(error).__name__} (its text cannot be made: {type(str_error).__name__})"


def _members_text(error: BaseException) -> str:
    """Lists the exceptions of a group, whose own message only counts them."""
    if not isinstance(error, BaseExceptionGroup):
        return ""
    texts = (
        f"{type_name(each)}: {exception_message(each)}".removesuffix(": ")
        for each in islice(_members(error), EXCEPTIONS_SHOWN)
    )
    return f": {'; '.join(dict.fromkeys(texts))}"


def _members(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _members(each)
    else:
        yield error


def failed_jobs_in(error: BaseException) -> list[JobFailed]:
    """Returns the failures of other jobs that have led to this exception."""
    related = islice(_related(error), EXCEPTIONS_MAX)
    return [each for each in related if isinstance(each, JobFailed)]


def is_built_in(error: BaseException) -> bool:
    """Returns whether a built-in task raised the exception, as opposed to a user's function."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    name = trace.tb_frame.f_globals.get("__name__", "") if trace is not None else ""
    return str(name).startswith(BUILT_IN)


def type_name(error: BaseException) -> str:
    """Returns the class name of the exception, or of the original in another process."""
    return (isinstance(error, ReportedRemoteError) and error.error_type) or type(error).__name__


def is_retry_later(error: BaseException) -> bool:
    """Returns whether the exception defers the job (`RetryLater`) instead of failing it."""
    return isinstance(error, RetryLater) or (
        isinstance(error, ReportedRemoteError) and error.postpones
    )


def traceback_for_log(error: BaseException) -> str:
    """Returns the traceback for the job's log. It is empty for invalid payloads and built-in tasks,
    whose messages are enough."""
    if isinstance(error, PayloadInvalid):
        return ""
    if isinstance(error, ReportedRemoteError):
        return error.traceback_text
    if is_built_in(error):
        return ""
    trace = short_traceback(error)
    if (cause := error.__cause__) is None:
        return trace
    # The dashboard shows this last line beside the job's error. The message's first line stays
    # unchanged, because secrets are masked later, by their exact text.
    message = next(filter(None, exception_message(cause).splitlines()), "")
    return f"{trace}\nCaused by {type_name(cause)}: {message}".removesuffix(": ")


def retry_after_ms(error: BaseException) -> int | None:
    """Returns the retry delay that the exception asks for in `retry_after_seconds`, if any."""
    try:
        seconds = retry_delay_seconds(getattr(error, "retry_after_seconds", None))  # type: ignore
    except Exception:  # The attribute is missing, or a user's `__getattr__` failed.
        return None
    if isnan(seconds):
        return None
    return _bounded_ms(seconds)


def _bounded_ms(seconds: float) -> int:
    return round(min(max(seconds, 0), RETRY_AFTER_SECONDS_MAX) * 1000)


class RetryDelay(NamedTuple):
    """The delay that an error asks for. It replaces the backoff, unless it has `keeps_backoff`:
    then the longer of the two applies."""

    after_ms: int | None = None
    keeps_backoff: bool = False


def requested_delay(error: BaseException) -> RetryDelay:
    """Returns the exception's own `retry_after_seconds`, or else its response's `Retry-After`."""
    if (after_ms := retry_after_ms(error)) is not None:
        return RetryDelay(after_ms, isinstance(error, ClassifiedError) and error.keeps_backoff)
    if seconds := header_delay_seconds(error):
        return RetryDelay(_bounded_ms(seconds), keeps_backoff=True)
    return RetryDelay()


def short_traceback(error: BaseException) -> str:
    """Returns the end of the traceback, without the frames of this package."""
    return _formatted(error, -TRACEBACK_FRAMES)[:LOG_BYTES_MAX]


def _keep_user_frames(report: traceback.TracebackException, last: int) -> None:
    """Shortens the stacks of an exception and of its related ones. `last` is negative."""
    frames = [each for each in report.stack if not each.filename.startswith((HERE, THREADS))]
    report.stack[:] = frames[last:]
    for other in (report.__cause__, report.__context__, *(report.exceptions or ())):
        if other is not None:
            _keep_user_frames(other, last)


def _formatted(error: BaseException, frames: int | None = None) -> str:
    """Formats the exception as Python does, in bounded time however many exceptions are related."""
    trace, related = user_traceback(error), list(islice(_related(error), EXCEPTIONS_MAX + 1))
    if len(related) <= EXCEPTIONS_MAX:
        with suppress(Exception):  # A user's `__getattr__` may fail when Python reads `__notes__`.
            report = traceback.TracebackException(
                type(error), error, trace, lookup_lines=False, compact=True
            )
            if frames is not None:
                _keep_user_frames(report, frames)
            return "".join(report.format()).rstrip()
    lines = ["Traceback (most recent call last):\n", *traceback.format_tb(trace, frames)]
    lines += [
        f"{type(each).__name__}: {exception_message(each)}\n" for each in related[:EXCEPTIONS_SHOWN]
    ]
    if len(related) > EXCEPTIONS_MAX:
        lines.append(
            f"[more than {EXCEPTIONS_MAX} exceptions are chained or grouped with this one]"
        )
    return "".join(lines).rstrip()


def _related(error: BaseException) -> Iterator[BaseException]:
    """Yields the exception and, recursively, its causes, contexts and group members."""
    seen, pending = {id(error)}, deque([error])
    while pending:
        current = pending.popleft()
        yield current
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        for other in (current.__cause__, current.__context__, *islice(members, EXCEPTIONS_MAX)):
            if other is not None and id(other) not in seen:
                seen.add(id(other))
                pending.append(other)


def user_traceback(error: BaseException) -> TracebackType | None:
    """Returns the traceback without its leading frames of Quorate and of the thread pool."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith((HERE, THREADS)):
        trace = trace.tb_next
    return trace


def format_thread_stack(thread: threading.Thread) -> str:
    """Formats the current stack of a thread, without Quorate's frames. The result may be empty."""
    frame = sys._current_frames().get(thread.ident or 0)
    frames = traceback.extract_stack(frame)[-TRACEBACK_FRAMES:] if frame is not None else []
    source_frames = [each for each in frames if each.filename != "<string>"]
    lines = traceback.format_list(
        [each for each in source_frames if not each.filename.startswith(HERE)]
    )
    return "".join(["Stopped here:\n", *lines]).rstrip() if lines else ""


def log_failure(
    key: tuple[int, int],
    task: str,
    error_type: str,
    message: str,
    error: BaseException | None,
    mask: SecretMask = NO_MASK,
) -> None:
    """Logs a failed attempt at level ERROR. A pool process logs its own failures, because the
    worker receives only the text of the exception."""
    if isinstance(error, ReportedRemoteError):
        return
    try:
        _log_failure(key, task, error_type, message, error, mask)
    except Exception:  # A user's log filter or handler failed. That must not affect the job.
        traceback.print_exc()


def _log_failure(
    key: tuple[int, int],
    task: str,
    error_type: str,
    message: str,
    error: BaseException | None,
    mask: SecretMask,
) -> None:
    logger = logging.getLogger(f"quorate.task.{task}")
    if not logger.isEnabledFor(logging.ERROR):
        return
    job_id, attempt = key

    def sanitized(text: str) -> str:
        return mask_urls(escape_surrogates(mask(text)))

    exc_info = _exc_info(error)
    record = logger.makeRecord(  # `Watcher.is_failure_record` recognises it by its path.
        *(logger.name, logging.ERROR, __file__, 0, "job %d (%s) failed at attempt %d: %s: %s"),
        (job_id, task, attempt, error_type, sanitized(message)),
        exc_info,
        extra={"job_id": str(job_id), "task": task, "attempt": attempt},
    )
    if exc_info is not None:
        # Formatters use this masked, encodable text instead of formatting the exception again.
        record.exc_text = sanitized(_formatted(exc_info[1])[:RECORD_CHARS_MAX])
    logger.handle(record)


def _exc_info(
    error: BaseException | None,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """Returns `exc_info` for the log record, or None if the message is enough. After a timeout, the
    traceback shows where the function was stopped."""
    if isinstance(error, CancelledError) and error.__cause__ is not None:
        error = error.__cause__
    if error is None or isinstance(error, PayloadInvalid) or is_built_in(error):
        return None
    return type(error), error, user_traceback(error)
