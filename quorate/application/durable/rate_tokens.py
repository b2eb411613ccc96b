"""Makes a step wait for a token of the job's rate limits.

The job's start has taken one token. Each further try of a step takes another, and so does the first
step after a sleep or a wait for anything but a child job. A replayed step has had its token, so a
suspension does not change which steps count.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from .step_store_interface import DurableRequest

if TYPE_CHECKING:
    from .function_attempt import Function
    from .open_call import OpenCall


class OwedToken:
    """One token that the function has yet to take. Steps that begin meanwhile share it."""

    def __init__(self) -> None:
        self.is_settled = False
        self._step = b""  # The cluster keeps a place in line under this name.
        self._refusals = 0
        self._ask_at = 0.0
        self._must_stay = False
        self._lock = asyncio.Lock()

    async def take(self, function: Function, step: OpenCall) -> None:
        """Returns when the step may run. Like any wait, this takes no slot. The function may be
        suspended, unless that would release a lock or a place of a concurrency limit."""
        self._step = self._step or step.key
        while not self.is_settled and _is_counted(function, step):
            refusals = self._refusals
            if refusals:
                await function.waits.until(step, self._ask_at, step.key, must_stay=self._must_stay)
            async with self._lock:  # One request serves all steps that share the token.
                is_due = refusals == self._refusals and not self.is_settled
                if is_due and _is_counted(function, step):
                    await self._ask(function)
        self.is_settled = True

    async def _ask(self, function: Function) -> None:
        answer = await function.send_move(DurableRequest("token", self._step))
        self.is_settled = not answer.seconds
        self._refusals += not self.is_settled
        self._ask_at = function.store.time() + answer.seconds
        self._must_stay = answer.stays


def _is_counted(function: Function, step: OpenCall) -> bool:
    """Returns whether a rate applies to the job, and the step is neither an undo nor clean-up."""
    is_clean_up = function.context._cancelled or function.undos.is_running or step.is_hurried
    return function.journal.needs_tokens and not is_clean_up
