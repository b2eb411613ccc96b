"""Makes a step wait for a token of the job's rate limits.

The job's start has taken one token. Each further try of a step takes another, and so does the first
step after a sleep or a wait for anything but a child job. A replayed step has had its token, so a
suspension does not change which steps count.

Parallel steps that begin after one wait share a token, but branches that each wait take one each.
Values such as `ctx.now()`, undos and clean-up take no token. Clean-up is the steps of a `finally`
block, or of an `except` block that ends with `raise`, while an exception passes through it.

An asyncio timeout that guards only the step, or only the task that runs it, is paused during the
wait for a token. The timeout keeps running if it guards other work, if it reaches the step through
`gather`, `wait` or `shield`, or if a durable wait has ended since it began, as in a polling loop.

If a job gets its first rate limit during a sleep or retry delay that it spends on its worker, the
step after that delay is not counted.
"""

import asyncio
import sys
from contextlib import nullcontext

from ...wire.moves import TokenMove
from .clean_up_blocks import chain, is_cleaning_up, stack
lazy from .function_attempt import Function
lazy from .open_call import OpenCall


class OwedToken:
    """One token that the function has yet to take. Steps that begin meanwhile share it."""

    def __init__(self) -> None:
        self.is_settled = False
        self._step = b""  # The cluster keeps a place in line under this name.
        self._refusals = 0
        self._ask_at = 0.0
        self._lock = asyncio.Lock()

    async def take(self, function: Function, step: OpenCall) -> None:
        """Returns when the step may run. Like any wait, this takes no slot, and the function may
        be suspended. The function's timeouts around this step alone do not run meanwhile."""
        if _is_counted(function, step) and not _cleans_up_after_error(step):
            with nullcontext() if step.branch is None else step.branch.pausing_timeouts():
                await self._wait(function, step)
        self.is_settled = True

    async def _wait(self, function: Function, step: OpenCall) -> None:
        self._step = self._step or step.key
        while not self.is_settled and _is_counted(function, step):
            refusals = self._refusals
            if refusals:
                await function.waits.until(step, self._ask_at, step.key, is_imposed=True)
            async with self._lock:  # One request serves all steps that share the token.
                is_due = refusals == self._refusals and not self.is_settled
                if is_due and _is_counted(function, step):
                    await self._ask(function)

    async def _ask(self, function: Function) -> None:
        answer = await function.send_move(TokenMove(name=self._step))
        self.is_settled = not answer.seconds
        self._refusals += not self.is_settled
        self._ask_at = function.store.time() + answer.seconds


class OwedTokens:
    """Finds the token that a step owes. Parallel branches and threads each owe their own."""

    def __init__(self) -> None:
        self._latest: OwedToken | None = None
        self._by_thread: dict[int, OwedToken] = {}

    def add(self, wait: OpenCall, *, is_cut_off: bool) -> None:
        """Notes that a wait has ended. The branches that may have awaited it owe the token too.
        A wait that `is_cut_off` replaces no token, so the loser of a race shares its winner's."""
        token = OwedToken()

        def replacing(old: OwedToken | None) -> OwedToken:
            return old if is_cut_off and old is not None and not old.is_settled else token

        self._latest = replacing(self._latest)
        if wait.thread is not None:
            self._by_thread[wait.thread.thread_id] = token
        for branch in () if wait.branch is None else wait.branch.lineage():
            branch.owed_token = replacing(branch.owed_token)

    def of(self, step: OpenCall) -> OwedToken | None:
        """Returns the token of the wait that this step follows. It may be settled."""
        for branch in () if step.branch is None else step.branch.lineage():
            if branch.owed_token is not None:
                return branch.owed_token
        own = None if step.thread is None else self._by_thread.get(step.thread.thread_id)
        # A pool reuses its threads, so a settled token may belong to earlier work.
        return self._latest if own is None or own.is_settled else own


def _cleans_up_after_error(step: OpenCall) -> bool:
    """Returns whether an exception is passing through the clean-up block that has called the step.
    A handler that recovers from the exception is no clean-up. Call this in the step's task."""
    if step.handled is None:
        return False
    frames = [*stack(sys._getframe() if step.thread is None else step.thread.frame)]
    for branch in () if step.branch is None else step.branch.lineage():
        frames += [frame for _, frame in chain(branch.work)]
    return any(is_cleaning_up(frame, in_exits=False) for frame in frames)


def _is_counted(function: Function, step: OpenCall) -> bool:
    """Returns whether a rate applies to the job, and the step is neither an undo nor clean-up after
    a cancellation."""
    is_clean_up = function.context._cancelled or function.undos.is_running or step.is_hurried
    return function.journal.needs_tokens and not is_clean_up
