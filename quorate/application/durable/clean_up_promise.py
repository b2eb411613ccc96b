"""Tells the cluster whether a function has to be resumed for its cancellation.

A strict application always promises that. Any other promises it once the function may have
clean-up, because release 0.2.0 ended a job without clean-up at once and so freed its unique key.

Invariant: the promise is committed before the first call that the clean-up may have to undo.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from contextvars import Context as Variables
from inspect import CO_COROUTINE
from typing import TYPE_CHECKING, Any

from ...wire.compatibility import CANCELLATION_WITHOUT_CLEAN_UP
from ...wire.durable import CLEAN_UP_NAME
from .clean_up_blocks import is_cleaning_up, may_clean_up, stack
from .step_result_encoding import StepRefused
from .step_store_interface import DurableRequest

if TYPE_CHECKING:
    from .function_attempt import Function
    from .open_call import OpenCall


class CleanUpPromise:
    """The promise of one attempt. Once clean-up is found, it counts until the attempt ends."""

    def __init__(self, function: Function) -> None:
        self._function, self._journal = function, function.journal
        self._paused: list[Any] = []  # The coroutines that `_examine` has yet to look at.
        self._sender: asyncio.Task[None] | None = None
        is_implied = CANCELLATION_WITHOUT_CLEAN_UP.applies_to(function.context._mode)
        self._journal.has_clean_up = is_implied or not function.store.takes_promises

    def note_call(self, call: OpenCall) -> None:
        """Looks for clean-up around a call that is beginning."""
        # The innermost four frames always belong to this package.
        caller = sys._getframe(4) if call.thread is None else call.thread.frame
        branch = call.branch
        if branch is not None and branch.plain_frame is caller and not call.is_shielded:
            return
        self._note_surroundings(call)
        frames = [*stack(caller)]
        for frame, blocks in frames:
            if blocks.has_clean_up or is_cleaning_up(frame):
                self.note_found()
            elif frame.f_lasti in blocks.managers:
                self._note_pause(call.task.get_coro() if branch is None else branch.work)
        # A coroutine keeps its callers, unlike a generator.
        if branch and caller and not frames and caller.f_code.co_flags & CO_COROUTINE:
            branch.plain_frame = caller

    def _note_surroundings(self, call: OpenCall) -> None:
        """Looks for clean-up in other tasks and threads."""
        scope, main_task, thread = self._function.scope, self._function.main_task, call.thread
        if not self._function.calls and main_task is not None:
            scope.on_pause = self._note_pause
            for branch in scope.branches:
                if branch is not call.branch:
                    self._note_pause(branch.work)
        if call.branch is None and main_task not in (None, call.task):
            self.note_found()  # The tasks between the two are not tracked.
        if call.is_shielded or not (thread is None or thread.is_own):
            self.note_found()

    def note_found(self) -> None:
        self._journal.has_clean_up, self._function.scope.on_pause = True, None

    def _note_pause(self, work: Any) -> None:
        """Only a suspended coroutine shows what it awaits and which managers it is in."""
        if not self._paused:
            self._function.scope.loop.call_soon(self._examine, context=Variables())
        self._paused.append(work)

    def _examine(self) -> None:
        paused, self._paused = self._paused, []
        if not self._journal.has_clean_up and any(map(may_clean_up, paused)):
            self.note_found()
            if self._function.has_read_journal:
                self._send()

    @property
    def is_outdated(self) -> bool:
        """Whether `update` has something to do."""
        if self._paused:
            return True
        return self._journal.promised is not self._journal.has_clean_up

    async def update(self, *, may_overlap: bool = True) -> None:
        """Returns when the cluster knows of the clean-up that was found. If the replay has found
        none, this withdraws the promise with which a resumed attempt begins. With `may_overlap`,
        it does not wait for the withdrawal."""
        if self._paused:
            await asyncio.sleep(0)
        if self._journal.with_undo:
            self.note_found()
        if self._journal.has_clean_up:
            if (sender := self._send()) is not None:
                await asyncio.wait((sender,))
                sender.result()
        elif not self._function.expected.has_calls_ahead and self._may_change:
            self._journal.promised = False
            move = DurableRequest("clean_up", CLEAN_UP_NAME, known=0)
            if may_overlap:
                self._function.send_in_background(move)
            else:
                await self._function.store.send_move(move)

    @property
    def _may_change(self) -> bool:
        function, journal = self._function, self._journal
        is_over = journal.cancellation or function.context._cancelled or function.is_lost
        return journal.promised is not journal.has_clean_up and not is_over

    def _send(self) -> asyncio.Task[None] | None:
        if self._sender is None and self._may_change:
            self._sender = self._function.spawn(self._promise())
        return self._sender

    async def _promise(self) -> None:
        move = DurableRequest("clean_up", CLEAN_UP_NAME, began=self._function.known, known=1)
        with suppress(StepRefused):  # Below feature level 12, every job is cancelled at once.
            await self._function.send_move(move)
        self._journal.promised = True
