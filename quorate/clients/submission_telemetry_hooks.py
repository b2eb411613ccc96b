"""Notifies telemetry integrations (watchers), such as tracing, when a client submits jobs.

`application/telemetry_observers.py` adds the calls that are made when a job runs.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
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
        try:
            if _is_traceparent(traceparent := str(watcher.traceparent())):
                return traceparent
        except Exception:
            log_watcher_error()
    return ""


def watchers_metadata() -> dict[str, str]:
    metadata: dict[str, str] = {}
    for watcher in WATCHERS:
        try:
            metadata |= watcher.job_metadata()
        except Exception:
            log_watcher_error()
    return metadata


def submission_telemetry(requests: Sequence[JobRequest]) -> AbstractContextManager[Any]:
    """Returns a context manager that enters every watcher's `submitting` hook."""
    if not WATCHERS:
        return _UNWATCHED
    return enter_all_watchers(lambda watcher: watcher.submitting(requests))


def enter_all_watchers(
    enter: Callable[[Any], AbstractContextManager[Any]],
) -> AbstractContextManager[None]:
    """Enters `enter(watcher)` for every watcher. A watcher's errors are logged, never raised."""
    return _AllWatchers(enter)


class _AllWatchers:
    """The exit of a watcher's context manager can neither suppress nor raise an exception."""

    def __init__(self, enter: Callable[[Any], AbstractContextManager[Any]]) -> None:
        self._enter = enter
        self._entered: list[AbstractContextManager[Any]] = []

    def __enter__(self) -> None:
        for watcher in WATCHERS:
            try:
                manager = self._enter(watcher)
                manager.__enter__()
                self._entered.append(manager)
            except Exception:
                log_watcher_error()
            except BaseException as error:
                self.__exit__(type(error), error, error.__traceback__)
                raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: Any
    ) -> None:
        while self._entered:
            try:
                self._entered.pop().__exit__(kind, error, trace)
            except BaseException as raised:
                if raised is not error:
                    log_watcher_error()


def log_watcher_error() -> None:
    """Logs the exception that is being handled."""
    logger.warning(
        "a job watcher (a tracing or monitoring integration) raised an exception, which is "
        "ignored and does not affect the job",
        exc_info=True,
    )


@contextmanager
def log_watcher_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        log_watcher_error()
