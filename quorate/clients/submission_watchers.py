"""The registry of watchers, and the calls that a client makes to them when it submits jobs.

`watchers.py` adds the calls that are made when a job runs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .requests import JobRequest

logger = logging.getLogger("quorate.worker")


class SubmissionWatcher:
    """The methods of a `Watcher` that clients call."""

    def traceparent(self) -> str:
        """The span in which this code runs, as W3C Trace Context; "" if there is none."""
        return ""

    def submitting(self, requests: Sequence[JobRequest]) -> AbstractContextManager[Any]:
        """Around a submission; `traceparent` is asked within."""
        return nullcontext()


# Invariant: every entry is a `Watcher`. The list is changed in place, never rebound.
WATCHERS: list[Any] = []


def trace_here() -> str:
    """What the first of them says that knows it."""
    for watcher in WATCHERS:
        with harmless():
            if found := watcher.traceparent():
                return str(found)
    return ""


def submitting(requests: Sequence[JobRequest]) -> AbstractContextManager[Any]:
    """Around a submission."""
    if not WATCHERS:
        return nullcontext()
    return within_all(lambda watcher: watcher.submitting(requests))


@contextmanager
def within_all(enter: Callable[[Any], AbstractContextManager[Any]]) -> Iterator[None]:
    """Within all of them, of which none can keep the work from being done."""
    with ExitStack() as stack:
        for watcher in WATCHERS:
            with harmless():
                stack.push(_Guarded(enter(watcher)).leave)
        yield


class _Guarded:
    """A context manager that neither swallows what is raised within, nor raises anything else."""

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
                logger.warning("what watches jobs has failed", exc_info=True)
        return False


@contextmanager
def harmless() -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.warning("what watches jobs has failed", exc_info=True)
