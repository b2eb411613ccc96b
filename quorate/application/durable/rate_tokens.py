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
lazy from ..context import Context
lazy from .open_call import OpenCall
lazy from .step_journal import StepJournal
lazy from .step_store_interface import SendMove, Store
lazy from .step_undo import Undos
lazy from .waits_and_suspension import OpenWaits


class OwedToken:
    """One token that the function has yet to take. Steps that begin meanwhile share it."""

    def __init__(self) -> None:
        self.is_settled = False
        self.step_key = b""  # The cluster keeps a place in line under this name.
        self.refusals = 0
        self.ask_at = 0.0
        self.lock = asyncio.Lock()


class TokenTaker:
    """Takes the tokens of one attempt from the cluster."""

    def __init__(
        self,
        context: Context,
        store: Store,
        journal: StepJournal,
        undos: Undos,
        waits: OpenWaits,
        send_move: SendMove,
    ) -> None:
        self._context = context
        self._store = store
        self._journal = journal
        self._undos = undos
        self._waits = waits
        self._send_move = send_move

    async def take(self, token: OwedToken, step: OpenCall) -> None:
        """Returns when the step may run. Like any wait, this takes no slot, and the function may
        be suspended. The function's timeouts around this step alone do not run meanwhile."""
        if self._is_counted(step) and not _cleans_up_after_error(step):
            with nullcontext() if step.branch is None else step.branch.pausing_timeouts():
                await self._wait(token, step)
        token.is_settled = True

    async def _wait(self, token: OwedToken, step: OpenCall) -> None:
        token.step_key = token.step_key or step.key
        while not token.is_settled and self._is_counted(step):
            refusals = token.refusals
            if refusals:
                await self._waits.until(step, token.ask_at, step.key, is_imposed=True)
            async with token.lock:  # One request serves all steps that share the token.
                is_due = refusals == token.refusals and not token.is_settled
                if is_due and self._is_counted(step):
                    await self._ask(token)

    async def _ask(self, token: OwedToken) -> None:
        answer = await self._send_move(TokenMove(name=token.step_key))
        token.is_settled = not answer.seconds
        token.refusals += not token.is_settled
        token.ask_at = self._store.time() + answer.seconds

    def _is_counted(self, step: OpenCall) -> bool:
        """Returns whether a rate applies to the job, and the step is neither an undo nor clean-up
        after a cancellation."""
        is_clean_up = self._context._cancelled or self._undos.is_running or step.is_hurried
        return self._journal.needs_tokens and not is_clean_up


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
