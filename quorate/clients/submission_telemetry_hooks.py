"""Notifies telemetry integrations (watchers), such as tracing, when a client submits jobs.

`application/telemetry_observers.py` adds the calls that are made when a job runs.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from ..wire.parsing.encoded_attributes import TRACEPARENT_PATTERN
lazy from .job_request_builder import JobRequest

logger = logging.getLogger("quorate.worker")


class SubmissionWatcher:
    """The hooks of a telemetry integration (`Watcher`) that a client calls when it submits jobs."""

    def traceparent(self) -> str:
        """Returns the current span as a W3C `traceparent`, or an empty string if there is none."""
        return ""

    def job_metadata(self) -> dict[str, str]:
        """Returns metadata for the jobs that are being submitted. A job's own entries go first."""
        return {}

    def submitting(self, requests: Sequence[JobRequest]) -> AbstractContextManager[Any]:
        """Returns a context manager that wraps a submission. `traceparent` is called inside it."""
        return nullcontext()


# Invariant: every entry is a `Watcher`. The list is changed in place, never rebound.
WATCHERS: list[Any] = []
_UNWATCHED = nullcontext()
_is_traceparent = re.compile(TRACEPARENT_PATTERN).match


def current_traceparent() -> str:
    """Returns the first valid `traceparent` that a watcher provides, or an empty string. A node
    would refuse the job for an invalid one."""
    for watcher in WATCHERS:
        with log_watcher_errors():
            if _is_traceparent(traceparent := str(watcher.traceparent())):
                return traceparent
    return ""


def watchers_metadata() -> dict[str, str]:
    metadata: dict[str, str] = {}
    for watcher in WATCHERS:
        with log_watcher_errors():
            metadata |= watcher.job_metadata()
    return metadata


def submission_telemetry(requests: Sequence[JobRequest]) -> AbstractContextManager[Any]:
    """Returns a context manager that enters every watcher's `submitting` hook."""
    if not WATCHERS:
        return _UNWATCHED
    return enter_all_watchers(lambda watcher: watcher.submitting(requests))


@contextmanager
def enter_all_watchers(enter: Callable[[Any], AbstractContextManager[Any]]) -> Iterator[None]:
    """Enters `enter(watcher)` for every watcher. A watcher's errors are logged, never raised."""
    with ExitStack() as stack:
        for watcher in WATCHERS:
            with log_watcher_errors():
                stack.push(_Guarded(enter(watcher)).leave)
        yield


class _Guarded:
    """Wraps a context manager so that its exit can neither suppress nor raise an exception."""

    def __init__(self, manager: AbstractContextManager[Any]) -> None:
        self._manager = manager
        manager.__enter__()

    def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: Any
    ) -> bool:
        try:
            self._manager.__exit__(kind, error, trace)
        except BaseException as raised:
            if raised is not error:
                logger.warning(
                    "a job watcher (a tracing or monitoring integration) raised an exception, "
                    "which is ignored and does not affect the job",
                    exc_info=True,
                )
        return False


@contextmanager
def log_watcher_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.warning(
            "a job watcher (a tracing or monitoring integration) raised an exception, which is "
            "ignored and does not affect the job",
            exc_info=True,
        )
