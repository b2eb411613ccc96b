"""What is told of a failed attempt: the text of its exception and where it was raised."""

from __future__ import annotations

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

from ...aliases import stored_name
from ...clients.durations import pause_seconds
from ...clients.texts import safe
from ...clients.texts.masking import Mask, masked
from ...errors import PayloadInvalid, RetryLater
from ..context import LOG_BYTES_MAX

TRACEBACK_FRAMES = 6
MESSAGE_CHARS_MAX = 2000  # of an exception's text, as it goes to the cluster
EXCEPTIONS_MAX = 100  # that belong together: Python takes a second to show some thousands
EXCEPTIONS_SHOWN = 10  # where there are more
RECORD_CHARS_MAX = 64 * 1024  # of a traceback in the worker's own log
RETRY_AFTER_SECONDS_MAX = 86_400
HERE = str(Path(__file__).parents[2])
BUILT_IN = ("quorate.executors.", "quorate.worker.", "quorate.delegation.")
THREADS = str(Path(futures.__file__).parent)

NO_MASK = Mask()


class ToldError(Exception):
    """Stands for what was raised in another process, which has told of it. An exception of the
    user's may have attributes of the same names, and mean something else by them."""

    error_type = ""
    traceback_text = ""
    postpones = False


def text_of(error: BaseException) -> str:
    """Its message, as far as the cluster takes it; never an exception of its own."""
    try:
        return str(error)[:MESSAGE_CHARS_MAX]
    except BaseException as broken:  # a class of the user's whose __str__ fails
        return f"{type(error).__name__} (its text cannot be made: {type(broken).__name__})"


def is_built_in(error: BaseException) -> bool:
    """Whether a built-in task raised it, not a function of the user."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    name = trace.tb_frame.f_globals.get("__name__", "") if trace is not None else ""
    return stored_name(str(name)).startswith(BUILT_IN)


def type_name(error: BaseException) -> str:
    """Of the exception that the function raised, also where that was in another process."""
    return (isinstance(error, ToldError) and error.error_type) or type(error).__name__


def is_postponed(error: BaseException) -> bool:
    """Whether it says that the job only came too early."""
    return isinstance(error, RetryLater) or (isinstance(error, ToldError) and error.postpones)


def trace_of(error: BaseException) -> str:
    """What the job's log keeps of it. Of the built-in tasks the message says it all; where they
    raise it helps nobody."""
    if isinstance(error, PayloadInvalid):
        return ""
    if isinstance(error, ToldError):
        return error.traceback_text
    return "" if is_built_in(error) else short_traceback(error)


def retry_after_ms(error: BaseException) -> int | None:
    """When another attempt is of use, if the exception says so by `retry_after_seconds`."""
    try:
        seconds = pause_seconds(getattr(error, "retry_after_seconds", None))  # type: ignore
    except Exception:  # there is none, or a class of the user's looks up its attributes by itself
        return None
    if isnan(seconds):
        return None
    return round(min(max(seconds, 0), RETRY_AFTER_SECONDS_MAX) * 1000)


def short_traceback(error: BaseException) -> str:
    """The end of the traceback, without the frames of this package at its beginning."""
    return _formatted(error, -TRACEBACK_FRAMES)[:LOG_BYTES_MAX]


def _formatted(error: BaseException, frames: int | None = None) -> str:
    """As Python shows it, in a time that does not grow with all that led to it."""
    trace, related = own_trace(error), list(islice(_related(error), EXCEPTIONS_MAX + 1))
    if len(related) <= EXCEPTIONS_MAX:
        with suppress(Exception):  # Python asks them for notes, and some look that up and fail
            return "".join(traceback.format_exception(type(error), error, trace, frames)).rstrip()
    lines = ["Traceback (most recent call last):\n", *traceback.format_tb(trace, frames)]
    lines += [f"{type(each).__name__}: {text_of(each)}\n" for each in related[:EXCEPTIONS_SHOWN]]
    if len(related) > EXCEPTIONS_MAX:
        lines.append(f"[more than {EXCEPTIONS_MAX} exceptions belong to it]")
    return "".join(lines).rstrip()


def _related(error: BaseException) -> Iterator[BaseException]:
    """It, its parts, and what led to it."""
    seen, rest = {id(error)}, deque([error])
    while rest:
        each = rest.popleft()
        yield each
        parts = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (each.__cause__, each.__context__, *islice(parts, EXCEPTIONS_MAX)):
            if other is not None and id(other) not in seen:
                seen.add(id(other))
                rest.append(other)


def own_trace(error: BaseException) -> TracebackType | None:
    """From the first frame that is not of this package, or of the thread that it began."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith((HERE, THREADS)):
        trace = trace.tb_next
    return trace


def stack_of(thread: threading.Thread) -> str:
    """Where a thread is at this moment, without the frames of this package; "" if it is in none."""
    frame = sys._current_frames().get(thread.ident or 0)
    frames = traceback.extract_stack(frame)[-TRACEBACK_FRAMES:] if frame is not None else []
    own = [each for each in frames if each.filename != "<string>"]
    lines = traceback.format_list([each for each in own if not each.filename.startswith(HERE)])
    return "".join(["Stopped here:\n", *lines]).rstrip() if lines else ""


def log_failure(
    key: tuple[int, int],
    task: str,
    error_type: str,
    message: str,
    error: BaseException | None,
    mask: Mask = NO_MASK,
) -> None:
    """The ERROR record of a failed attempt. A process tells of its own ones: it has the
    exception, and the worker only its text."""
    if isinstance(error, ToldError):
        return
    try:
        _log_failure(key, task, error_type, message, error, mask)
    except Exception:  # a filter or handler of the user's fails: the job has ended all the same
        traceback.print_exc()


def _log_failure(
    key: tuple[int, int],
    task: str,
    error_type: str,
    message: str,
    error: BaseException | None,
    mask: Mask,
) -> None:
    logger = logging.getLogger(f"quorate.task.{task}")
    if not logger.isEnabledFor(logging.ERROR):
        return
    job_id, attempt = key

    def shown_of(text: str) -> str:
        return masked(safe(mask(text)))

    shown = _shown(error)
    record = logger.makeRecord(
        *(logger.name, logging.ERROR, __file__, 0, "job %d (%s) failed at attempt %d: %s: %s"),
        (job_id, task, attempt, error_type, shown_of(message)),
        shown,
        extra={"job_id": str(job_id), "task": task, "attempt": attempt},
    )
    if shown is not None:
        # Formatters take this text instead of making one that a handler may be unable to write.
        record.exc_text = shown_of(_formatted(shown[1])[:RECORD_CHARS_MAX])
    logger.handle(record)


def _shown(
    error: BaseException | None,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """The exception, unless its message says it all. Of a function that was out of time: where it
    was."""
    if isinstance(error, CancelledError) and error.__cause__ is not None:
        error = error.__cause__
    if error is None or isinstance(error, PayloadInvalid) or is_built_in(error):
        return None
    return type(error), error, own_trace(error)
