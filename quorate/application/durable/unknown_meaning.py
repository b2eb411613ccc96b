"""Stops a function that may have begun under release 0.3.0, before its meaning matters.

A plain `Scheduler()` had other behaviours in release 0.3.0 than in 0.2.0 and 0.4.0, and the saved
steps do not say which release has saved them. The cluster does record whether it has run at feature
level 13, the level of 0.3.0. In such a cluster, a function that begins without BEHAVE_AS saves that
it has the behaviours of 0.2.0, unless it may be a part of older work: a step of a workflow, or the
call of a function without that record. The meaning of a function without the record is unknown
until BEHAVE_AS is set. The function continues for as long as both meanings agree.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ...clients.values.codec import StrictOnly, names_only_json
from ...errors import ReplayDiverged
from ...wire.compatibility import BEHAVE_AS, UNCHANGED
from ...wire.durable_values import NOT_PATCHED, RELEASE_0_3
from . import step_names as names
from .step_threads import STEP

if TYPE_CHECKING:
    from .function_attempt import Function

AS_0_2 = UNCHANGED._replace(release="0.2.0")
RETRY_AFTER_HANDLER = (
    "Release 0.3.0 does not retry a job after a step has run in the handler of its error, and "
    "other releases do."
)
CANCELLED_CLEAN_UP = (
    "The job was cancelled during a clean-up block. Release 0.3.0 interrupts that block, and other "
    "releases finish it."
)
REMOVED_PATCH = (
    "The code lacks a ctx.patched() call that the job has passed. Release 0.3.0 stops such a job, "
    "and other releases continue it."
)


def explain(difference: str) -> str:
    """Returns the reason for which a function of unknown meaning stops."""
    return (
        f"This job, or the work that it is part of, may have begun under release 0.3.0. "
        f"{difference} Restart the workers with {BEHAVE_AS}=0.3.0 if the code was written for that "
        f"release, and otherwise with {BEHAVE_AS}=0.2.0."
    )


class Meaning:
    """What one attempt knows about the release under which its function has begun."""

    def __init__(self, function: Function) -> None:
        self._function = function
        self.is_unknown = False
        self.is_unsaved = False
        self._loop: asyncio.AbstractEventLoop | None = None  # Set if the meaning is unknown.

    def load(self) -> None:
        """Runs when the journal has been read."""
        journal = self._function.journal
        mode = self._function.context._mode
        if journal.may_be_of_0_3 and mode == UNCHANGED:
            # `BeginAgain` counts as a restart, and drops all records.
            has_begun = bool(journal.seen > journal.inherited or journal.opened or journal.restarts)
            self.is_unsaved = journal.has_known_origin and not has_begun
            self.is_unknown = not self.is_unsaved and RELEASE_0_3 not in journal.not_patched
            self._loop = asyncio.get_running_loop() if self.is_unknown else None
        if self._has_ended_handler and mode in (UNCHANGED, AS_0_2) and not self.is_unknown:
            journal.in_handler = None  # This is the retry that `require_known_retry` has delayed.

    def record(self) -> None:
        """Saves the meaning as a patch that was not taken, because older workers can read that."""
        self.is_unsaved = False
        self._function.decisions.add(NOT_PATCHED, RELEASE_0_3)

    @property
    def _has_ended_handler(self) -> bool:
        """Whether the last work was the handler of an error that has then ended an attempt. Every
        release refuses the retry if a step has an undo."""
        journal = self._function.journal
        is_last = journal.has_outside_error and journal.in_handler is not None
        return is_last and not journal.with_undo

    async def require_known_retry(self) -> None:
        """Stops a function of unknown meaning that would continue after such a handler."""
        if self._has_ended_handler and not self._function.journal.cancellation:
            await self._function.stop(explain(RETRY_AFTER_HANDLER))

    async def require_known_result(self, key: bytes, returns: StrictOnly) -> None:
        """Stops a function of unknown meaning before a call whose result depends on the meaning."""
        function = self._function
        if function.context._mode != UNCHANGED or names_only_json(returns.kind):
            return
        if not function.has_read_journal:
            await function.read_journal()
        if self.is_unknown:
            difference = (
                f"Release 0.3.0 gives the result of {names.format_key(key)!r} its annotated type, "
                "and other releases return plain JSON."
            )
            await function.stop(explain(difference))

    def require_known(self, difference: str) -> None:
        """Stops a function of unknown meaning from within its code, on any thread. Code that
        catches the exception cannot save the running step or begin another one."""
        function = self._function
        if self._loop is None or function.is_finishing:
            return
        if (step := STEP.get()) is not None:
            step.is_discarded = True
        if function.halted is None:
            function.halted = error = ReplayDiverged(explain(difference))
            self._loop.call_soon_threadsafe(self._halt, error)
        raise asyncio.CancelledError(difference)

    def _halt(self, error: ReplayDiverged) -> None:
        if not self._function.is_finishing:
            self._function.halt(error)

    def stop_soon(self, difference: str) -> None:
        if self._function.halted is None:
            self._function.halt(ReplayDiverged(explain(difference)))
