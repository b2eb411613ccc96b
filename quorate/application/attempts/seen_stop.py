"""Records what a task's own code has learned about the stop of its attempt.

A function that returns after it has seen the stop may have left its loop early, so its return is
no success. The public members of `Context` record what they reveal. Quorate's own code reads the
private members instead.
"""

from __future__ import annotations

from ...clients.current_job import CURRENT
from ..durable.step_threads import STEP

COMPLETED_NOTICE = (
    "The function returned after it saw ctx.shutdown_requested, so the job is completed. To hand "
    "unfinished work back, save a checkpoint and raise ThreadStopped once ctx.cancelled is true."
)
HANDED_OVER_NOTICE = (
    "The function saw the shutdown and then submitted other work, which counts as its "
    "continuation. If that work does not do the rest, raise ThreadStopped instead of "
    "returning, or put `if ctx.is_cut_short: return` before the submission."
)


class SeenStop:
    """The record of one attempt."""

    def __init__(self) -> None:
        self.has_seen_stop = False
        # A pool process has seen the stop, and has decided that its return completes the job.
        self.was_seen_in_process = False
        self.has_seen_shutdown_request = False
        self.continuations: set[str] = set()  # what the job has submitted after the stop
        self.has_saved_result = False  # A step that has seen the stop was saved.
        self._steps: set[bytes] = set()  # the durable steps that have seen the stop
        self._is_step_unknown = False

    def note_stop(self) -> None:
        self.has_seen_stop = True
        if (step := STEP.get()) is not None:
            self._steps.add(step.key)
        elif CURRENT.get(None) is None:  # Any running step may have started this thread.
            self._is_step_unknown = True

    def is_unfinished(self, step: bytes | None = None) -> bool:
        """Returns whether the function, or this step, may have returned with work left."""
        if not self.has_seen_stop or self.continuations:
            return False
        return step is None or step in self._steps or self._is_step_unknown
