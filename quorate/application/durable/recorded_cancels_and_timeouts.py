"""Records which durable calls were cancelled and which timers expired, so that a replay takes the
same branches. Such a record is a *decision*.

A result alone does not tell which way a function went. The call may have been cancelled before the
result reached the code, or a timer may have let the code go on without it. Each such decision is
saved as an ordinary completed step with a reserved name.

A decision is saved only when the function builds on it, that is, before it starts anything new,
saves a result or leaves its worker. So if the `TimeoutError` of an `asyncio.timeout` fails the
attempt at once, the retry of the job runs the step again, as one expects of a retry.

Each decision counts as a step towards the job's limits.
"""

import asyncio
from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ...wire import decoders
from ...wire.durable import StepView, decision_name
from ...wire.durable_values import (
    BEGAN_AFTER_TIMER,
    CUT_OFF,
    DECISIONS,
    IN_HANDLER,
    TIMERS,
    FunctionDecision,
)
from ...wire.moves import CompletedMove
from .step_names import begins_with
from .task_scope import TIMERS_MAX, TimerId
lazy from .background_work import BackgroundWork
lazy from .expected_work import ExpectedWork
lazy from .open_call import OpenCall
lazy from .replay_order import Sequencer
lazy from .step_journal import StepJournal
lazy from .step_store_interface import SendMove


class KeyParts(msgspec.Struct, array_like=True, frozen=True):
    """What distinguishes the idempotency keys of one step."""

    key_round: int
    times_undone: int


class SavedInterruption(FunctionDecision, msgspec.Struct, omit_defaults=True):
    """A saved cancellation, timeout or takeover of one durable call.

    `of` is the name of the call, and `after` the number of the last result that the code had
    received. `source` is the name of the wait whose event was taken over. `fired` are the timers
    that have expired. With a `deadline` (Unix time), they have yet to expire at that time.

    For ABANDONED, `source` is the name that holds what the wait has received, and the wait had the
    timeout `seconds`, which ends at `deadline`. For RENAMED it is the old name, for SKIPPED a
    list of names, for KEY_USED the patches that the job has taken, and for ADDED the
    record after which an earlier attempt was interrupted.

    Earlier releases saved positions instead: `timers` among the timers of the call's task, from the
    innermost, and `outer_timers` among those of the tasks that await that task. `is_late` means
    that the call had just ended.

    `seconds` is set if a timer that is not recorded may have led to the decision. It is the age of
    the attempt, so a replay waits at most that long for the same timer.
    """

    fired: list[TimerId] = []
    deadline: float = 0.0
    restarts: int = 0  # For IN_HANDLER and the start of a step: the count of manual retries.
    starts_step: bool = False  # For RENAMED, which also precedes waits and undos.
    raised_after: int = 0  # For IN_HANDLER: the last result before the handler's first call.
    slot: list[int] = []  # For NUMBERED: the branch, its own count, and the number that it got.
    key: KeyParts | None = None  # For KEY_USED.
    is_call: bool = False  # For KEY_USED: a called job has failed, and has keys of its own.
    key_name: Any = None  # For KEY_USED, HAS_UNDO and RENAMED: the name in the idempotency key.
    resumed: list[Any] = []  # For SKIPPED: work that was skipped before, and is in use again.
    settles: Any = None  # For ADDED: the step whose `RefusedResult` the job has gone past.
    timers: list[int] = []
    outer_timers: list[int] = []
    is_late: bool = False
    source: Any = None
    seconds: float = 0.0
    after: int = 0
    number: int = 0

    @property
    def place(self) -> float:
        """The sort key that says when a replay applies this decision: after the result with the
        number `after`, and after the sleeps that ended just after that result."""
        return self.after + 0.6 + self.number / 1e6

    @property
    def has_timers(self) -> bool:
        return bool(self.fired or self.timers or self.outer_timers)

    @property
    def wait_seconds(self) -> float:
        """How long a replay waits for the unrecorded timer that may have caused this decision, or
        0. It has a margin, because the timer may have started just before the first durable
        call."""
        return self.seconds * 1.1 + 1.0 if self.seconds else 0.0

    def as_move(self) -> CompletedMove:
        name = decision_name(msgspec.json.encode(self.of), self.kind)
        value = msgspec.json.encode(replace(self, after=0, number=0))
        return CompletedMove(name=name, value=Raw(value), began=self.after)


def interruption_of(item: StepView) -> SavedInterruption | None:
    """Returns the decision that a journal record holds, or None for any other record."""
    name = item.name
    if item.kind != "step" or not isinstance(name, list) or not name or name[-1] not in DECISIONS:
        return None
    try:
        decision = decoders.decode(item.result, type=SavedInterruption)
    except msgspec.DecodeError:  # A user's step happens to have such a name.
        return None
    decision.after, decision.number = item.began, item.number
    return decision


class Decisions:
    """Records, saves and replays the decisions of one attempt. `added` is a live view of
    `ReplayRule.added`."""

    def __init__(
        self,
        journal: StepJournal,
        expected: ExpectedWork,
        added: list[bytes],
        background: BackgroundWork,
        send_move: SendMove,
    ) -> None:
        self._journal = journal
        self._expected = expected
        self._added = added
        self._background = background
        self._send_move = send_move
        self._unsaved: list[SavedInterruption] = []
        self._saver: asyncio.Task[None] | None = None
        self.are_unsaved = False
        self.inputs = 0  # How many inputs the code has received.
        self.received = 0  # The highest number among those that are results.
        self.received_undeclared = 0  # The same without the results of added calls.

    def note_input(self, place: int, call: OpenCall | None = None) -> None:
        self.inputs += 1
        self.received = max(self.received, place)
        added = self._added
        if place > self.received_undeclared and not (
            added and call and begins_with(call.key, added)
        ):
            self.received_undeclared = place

    def add(self, kind: str, key: bytes) -> SavedInterruption:
        decision = SavedInterruption(kind, msgspec.json.decode(key), after=self.received)
        self._unsaved.append(decision)
        self.are_unsaved = True
        return decision

    def add_start(self, kind: str, key: bytes) -> SavedInterruption:
        """Adds a decision that precedes a call, and so can record the name in its key."""
        decision = self.add(kind, key)
        decision.key_name = msgspec.json.decode(self._journal.key_name(key))
        return decision

    def add_timer(self, key: bytes, timer: TimerId) -> None:
        """Timers that expire without a result between them share a record."""
        last = self._unsaved[-1] if self._unsaved else None
        if not (last and last.after == self.received and 0 < len(last.fired) < TIMERS_MAX):
            last = self.add(TIMERS, key)
        last.fired.append(timer)

    async def save(self) -> None:
        """Returns when the decisions that were made so far are saved."""
        for _ in range(2):  # A request that is in flight may lack the latest ones.
            if self.are_unsaved:
                saver = self._saver = self._saver or self._background.spawn(self._save())
                await asyncio.wait((saver,))
                saver.result()

    async def _save(self) -> None:
        await asyncio.sleep(0)  # `_saver` is set, even if the task has started eagerly.
        decisions, self._unsaved = self._unsaved, []
        try:
            await asyncio.gather(*(self._send_move(each.as_move()) for each in decisions))
        except BaseException:
            self._unsaved[:0] = decisions  # Nothing may go on without them.
            raise
        finally:
            self._saver, self.are_unsaved = None, bool(self._unsaved)

    async def replay(self, call: OpenCall, sequencer: Sequencer) -> None:
        """Holds a call that an earlier attempt has cut off until the code cancels it again. The
        decisions after that belong to the next call with the same name."""
        expected = self._expected
        recorded, cut_off = self._journal.decisions[call.key], None
        while recorded and (cut_off is None or recorded[0].is_late):
            decision = recorded.popleft()
            if (entry := expected.find(decision)) is not None:
                entry.branch, entry.is_reached = call.branch, True
            if decision.kind == CUT_OFF:
                cut_off = decision
            elif decision.kind in (BEGAN_AFTER_TIMER, IN_HANDLER):
                expected.reach(decision)
        if cut_off is None:
            return
        if (record := self._journal.saved.get(call.key)) is not None:
            expected.reach(record)  # The step has had its effect, but the code may not get it.
        call.is_cut_off_again = True
        try:
            await sequencer.reprieve(call)
            call.is_cut_off_again = False
        except asyncio.CancelledError:
            if call.kind == "step" and self.received < cut_off.after:
                await sequencer.turn(call, cut_off.place)  # The step took a while to stop.
            raise
        finally:
            expected.reach(cut_off)
