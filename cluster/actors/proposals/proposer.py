"""Group commit: commands that arrive while an entry is in flight share the next entry.

A single command is proposed without delay, and a burst shares one entry, one fsync and one apply.
An entry costs far more than a command, so the next one is sent only when the first has committed,
or if the first is slow (distant replicas). Commands that nobody waits for can be deferred briefly,
to share the next entry, and callers that submit in a loop wait briefly for each other. The proposer
does not interpret commands. A proposal without a result is reported as unknown, never as failed.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from cluster.actors.errors import DiskFull, LevelTooLow, NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.payloads.command_encryption import PayloadSealer
from cluster.actors.proposals.audit_context import SIGNER, with_audit_identity
from cluster.actors.proposals.looping_callers import LoopingCallers
from cluster.consensus import BUSY, DISK_FULL, ProposalOutcome
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.commands import Command, JobGroup, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL, highest_level_needed, level_needed
from cluster.policy.load_shedding import STAGES, LoadShedder
from cluster.raft_state import RaftState
lazy from cluster.actors.storage.room_gate import RoomGate

log = logging.getLogger("quorate.proposer")

ENTRIES_IN_FLIGHT_MAX = 2
# With voters in several regions. One entry per IN_FLIGHT_WAIT_S then covers a round trip of 320 ms.
DISTANT_ENTRIES_IN_FLIGHT_MAX = 32
IN_FLIGHT_WAIT_S = 0.01  # How long to wait for the entry in flight. This adds about 10% throughput.
DEFERRAL_MAX_S = 0.02
# Commands are deferred only while this many recent entries came once per DEFERRAL_MAX_S on average.
RECENT_ENTRIES = 8
TIMER_MIN_S = 0.001  # uvloop rounds shorter delays down to none.
BATCH_BYTES_TARGET = 1 << 20  # A larger command gets an entry of its own.
BATCH_COMMANDS_MAX = 2_000
QUEUE_COMMANDS_MAX = 20_000
QUEUE_BYTES_MAX = 128 << 20
DISK_FULL_RETRY_S = 5
QUEUE_WAIT_S = 5.0  # A command that is queued for longer is rejected, so that the client can retry.

_encode = msgspec.msgpack.Encoder().encode


class CommitsStalled(Overloaded):
    """A command has waited QUEUE_WAIT_S behind an entry that is not being committed."""


class ResultCallback(Protocol):
    """A callback that receives the outcome of a proposed command exactly once.

    An ordinary job meets three: a `FutureCallback` for its submission, an `_AssignmentCallback` for
    its assignment, and a `_MergedCompletions` for its result."""

    def on_applied(self, result: Result, /) -> None: ...
    def on_failed(self, error: Exception, /) -> None:
        """Handle a failed proposal. After NotLeader or Overloaded it is not in the log. After
        OutcomeUnknown it may be."""


class FutureCallback[T]:
    """A `ResultCallback` that delivers the outcome through a future."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def on_applied(self, result: T) -> None:
        if not self.future.done():
            self.future.set_result(result)

    def on_failed(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)
            self.future.exception()  # Mark it as retrieved, in case the caller has stopped waiting.


# A command and its callback. The callback is None if a later command's result covers this one.
Proposal = tuple[Command, ResultCallback | None]


class LazyProposals(Protocol):
    """Commands that are built only when `Proposer._take_queued` builds their log entry, so that
    more work can join them until then. They are adjacent in the entry.

    The implementations are `_SingleJobSubmissions`, `_MergedSubmissions` and
    `_MergedCompletions`."""

    def build(self) -> Sequence[Proposal]: ...
    def on_failed(self, error: Exception, /) -> None:
        """Report that the commands were dropped before they were built."""


class QueuedCommands(msgspec.Struct, frozen=True):
    """A queued group of commands for one log entry. They are encoded as soon as they are final."""

    lazy: LazyProposals | None
    encoded: list[msgspec.Raw]
    callbacks: list[ResultCallback | None]
    size: int
    deadline: float
    jobs: int = 0  # as counted by `RoomGate.admit`
    may_defer: Callable[[], bool] | None = None  # See `Proposer.propose_lazily`.
    is_submission: bool = False  # `LoopingCallers` knows who has submitted these jobs.


class Proposer:
    """Batches commands into log entries, and passes each result to its caller."""

    def __init__(
        self,
        raft: RaftState,
        overload_wait_s: float = 0.0,
        sealer: PayloadSealer | None = None,
        room: RoomGate | None = None,
    ) -> None:
        self.room = room
        self._raft = raft
        self.sealer = sealer or PayloadSealer(raft)
        self.overload = LoadShedder(overload_wait_s)
        self._queue: deque[QueuedCommands] = deque()
        self._queue_bytes = 0
        self._in_flight = 0
        self.in_flight_max = ENTRIES_IN_FLIGHT_MAX
        self._scheduled_entry: asyncio.Handle | None = None
        self._last_entry_at = 0.0
        self._tick_wanted = False
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._deferral_timer: asyncio.TimerHandle | None = None
        self.callers = LoopingCallers(self.review_deferral)
        self._callers_timer: asyncio.TimerHandle | None = None  # Set while callers are awaited.
        # The times of the latest entries with commands that cannot be deferred.
        self._recent_entries = deque[float](maxlen=RECENT_ENTRIES)
        self.batches_total = 0
        # The number of the latest committed batch, counted like `batches_total`.
        self.committed_batch = 0
        self.committed_epoch = 0  # The epoch in which that batch was proposed.
        self.commands_total = 0
        raft.on_leadership(self._on_leadership)
        self.skips_overlap = False  # Set it to build the next entry after the last one is applied.
        raft.propose_waiting = self._propose_waiting
        raft.propose_deferred = self.stop_deferring

    def propose(self, command: Command) -> asyncio.Future[Result]:
        """Propose a command. Return a future for its result after it is committed and applied.

        Raises NotLeader, Overloaded or LevelTooLow at once if nothing was proposed. The future
        raises NotLeader or Overloaded if the command is not in the log, and OutcomeUnknown if it
        may be.
        """
        return self.propose_all((command,))

    def propose_all(
        self, commands: Sequence[Command], *, is_sealed: bool = False
    ) -> asyncio.Future[Result]:
        """Propose several commands, and return a future for the result of the last. When it
        resolves, the others have been applied or never will be. Pass `is_sealed` if their payloads
        are already encrypted. Raises the same errors as `propose`."""
        self._require_leader_and_capacity()
        if self._raft.feature_level < HIGHEST_LEVEL:
            self._require_level(commands)  # Check before encryption and signing wrap the commands.
        jobs = self.room.admit(commands) if self.room else 0
        if self.sealer.is_on and not is_sealed:
            commands = [*map(self.sealer.command, commands)]
        if SIGNER.get():
            commands = [*map(with_audit_identity, commands)]
        callback: FutureCallback[Result] = FutureCallback()
        deadline = asyncio.get_running_loop().time() + QUEUE_WAIT_S
        for command in commands[:-1]:
            self._enqueue(_encode_proposals([(command, None)], deadline))
        self._enqueue(_encode_proposals([(commands[-1], callback)], deadline, jobs))
        self._on_enqueued()
        return callback.future

    def propose_together(self, proposals: Sequence[Proposal], *, is_sealed: bool = False) -> None:
        """Propose commands atomically: they are adjacent in one entry, or none is logged. Pass
        `is_sealed` if their payloads are already encrypted. Raises the same errors as `propose`."""
        self._require_leader_and_capacity()
        jobs = self.room.admit([command for command, _ in proposals]) if self.room else 0
        if self.sealer.is_on and not is_sealed:
            proposals = [
                (self.sealer.command(command), callback) for command, callback in proposals
            ]
        if self._raft.feature_level < HIGHEST_LEVEL:
            self._require_level([command for command, _ in proposals])
        self._enqueue(
            _encode_proposals(proposals, asyncio.get_running_loop().time() + QUEUE_WAIT_S, jobs)
        )
        self._on_enqueued()

    def propose_lazily(
        self,
        lazy: LazyProposals,
        may_defer: Callable[[], bool] | None = None,
        *,
        is_submission: bool = False,
    ) -> None:
        """Propose like `propose_together`, but build the commands only when their entry is built.
        The caller must encrypt their payloads, check their feature level, and ask `room` for
        new jobs.

        If the commands would have an entry to themselves, and `may_defer()` is true, they wait up
        to DEFERRAL_MAX_S for another command. Call `review_deferral` when its answer may have
        changed. The proposer asks again by itself after each entry.

        With `is_submission`, tell `callers` of each request that joins the commands."""
        self._require_leader_and_capacity()
        deadline = asyncio.get_running_loop().time() + QUEUE_WAIT_S
        self._enqueue(QueuedCommands(lazy, [], [], 0, deadline, 0, may_defer, is_submission))
        self._on_enqueued()

    def _enqueue(self, queued: QueuedCommands) -> None:
        pending = IDEMPOTENCY_RECORD.get()
        if pending is not None and pending.command is not None:
            record, pending.command = pending.command, None
            queued = self._prepend_idempotency_record(record, queued)
        if queued.jobs and self.room:
            self.room.note_queued(queued.jobs)
        self._queue.append(queued)
        self._queue_bytes += queued.size

    def _prepend_idempotency_record(
        self, record: SubmitJobs, queued: QueuedCommands
    ) -> QueuedCommands:
        first = _encode_proposals([(record, None)], queued.deadline)
        if queued.lazy is not None:
            self._enqueue(first)
            return queued
        encoded, callbacks = first.encoded + queued.encoded, first.callbacks + queued.callbacks
        return replace(queued, encoded=encoded, callbacks=callbacks, size=first.size + queued.size)

    def _require_leader_and_capacity(self) -> None:
        if not self._raft.is_leader:
            raise NotLeader(self._raft.leader_http)
        if len(self._queue) >= QUEUE_COMMANDS_MAX or self._queue_bytes >= QUEUE_BYTES_MAX:
            raise Overloaded(
                "the proposal queue is full: too many commands are waiting to be written to the log"
            )

    def require_known_options(self, group: JobGroup) -> None:
        """Raise LevelTooLow if these jobs use an option that some member would ignore."""
        if self._raft.feature_level < HIGHEST_LEVEL:
            self._require_level([SubmitJobs([group])])

    def _require_level(self, commands: Sequence[Command]) -> None:
        """Raise LevelTooLow if a command needs a higher feature level than the cluster has."""
        level = self._raft.feature_level
        for command in commands:
            kind = type(command)
            if highest_level_needed(kind) > level and (needed := level_needed(command)) > level:
                raise LevelTooLow(kind.__name__, needed, level)

    def _on_enqueued(self) -> None:
        self._schedule_entry()
        if self._expiry_timer is None and self._in_flight:
            loop = asyncio.get_running_loop()
            self._expiry_timer = loop.call_later(QUEUE_WAIT_S, self._expire)

    def _propose_waiting(self) -> None:
        """Propose the next entry now, so that the disks write it while the last one is applied."""
        if self.skips_overlap:
            self.skips_overlap = False
        elif self._scheduled_entry is not None and self._queue and not self._may_await_callers():
            self._scheduled_entry.cancel()
            self._propose_entry()

    def tick(self) -> None:
        """Propose a batch even if there is no command, to advance the replicated time."""
        self._tick_wanted = True
        self._schedule_entry()

    @property
    def queued(self) -> int:
        return len(self._queue)

    @property
    def is_busy(self) -> bool:
        """Whether any command is in flight, or is queued and not deferred."""
        return bool(self._in_flight or len(self._queue) > int(self._deferral_timer is not None))

    def review_deferral(self) -> None:
        """Ask again, in the next turn of the event loop, whether the queued commands may wait."""
        if self._deferral_timer is not None or self._callers_timer is not None:
            self._schedule_entry()

    def stop_deferring(self) -> None:
        """Propose the deferred commands now, because this node is about to stop leading."""
        self._recent_entries.clear()
        self.callers.stop_waiting()
        if self._deferral_timer is not None:
            self._propose_deferred()
        elif self._callers_timer is not None:
            self._propose_now()

    def _may_await_callers(self) -> bool:
        """Return whether looping callers are about to return, and no queued command is urgent."""
        if not self.callers.are_worth_waiting_for or self._tick_wanted:
            return False
        for queued in self._queue:
            if not (queued.is_submission or (queued.may_defer and queued.may_defer())):
                return False
        return True

    def _await_callers(self) -> bool:
        """Let the queued commands wait for the last entry's callers. Return whether they wait."""
        if self._in_flight or not self._may_await_callers():
            return False
        if (wait_s := self.callers.wait_s()) <= 0:
            return False
        if self._callers_timer is None:
            loop = asyncio.get_running_loop()
            self._callers_timer = loop.call_later(max(wait_s, TIMER_MIN_S), self._propose_now)
        return True

    def _defer(self, now_s: float) -> bool:
        """Let the only queued commands wait for another one, if that is allowed and one is
        likely. Return whether they wait."""
        queued, recent = self._queue[0], self._recent_entries
        until_s = queued.deadline - QUEUE_WAIT_S + DEFERRAL_MAX_S
        if len(recent) < RECENT_ENTRIES or now_s - recent[0] > RECENT_ENTRIES * DEFERRAL_MAX_S:
            return False
        if now_s >= until_s or queued.may_defer is None or not queued.may_defer():
            return False
        if self._deferral_timer is None:
            loop = asyncio.get_running_loop()
            self._deferral_timer = loop.call_at(until_s, self._propose_deferred)
        return True

    def _end_deferral(self) -> None:
        if self._deferral_timer is not None:
            self._deferral_timer.cancel()
            self._deferral_timer = None

    def _propose_deferred(self) -> None:
        self._end_deferral()
        self._queue[0] = replace(self._queue[0], may_defer=_never)
        self._propose_now()

    def _end_wait_for_callers(self) -> None:
        if self._callers_timer is not None:
            self._callers_timer.cancel()
            self._callers_timer = None

    def _propose_now(self) -> None:
        self._end_wait_for_callers()
        if self._scheduled_entry is not None:
            self._scheduled_entry.cancel()
        self._propose_entry()

    def _schedule_entry(self) -> None:
        """Schedule `_propose_entry`, normally for the next turn of the event loop. It is delayed
        while another entry is in flight, so that more commands can join. At `in_flight_max`,
        nothing is scheduled until an entry has committed."""
        if self._scheduled_entry is not None or self._in_flight >= self.in_flight_max:
            return
        loop = asyncio.get_running_loop()
        if self._in_flight:
            self._scheduled_entry = loop.call_at(
                self._last_entry_at + IN_FLIGHT_WAIT_S, self._propose_entry
            )
        else:
            self._scheduled_entry = loop.call_soon(self._propose_entry)

    def _propose_entry(self) -> None:
        """Propose the queued commands, up to the limits of a batch, as one Raft entry."""
        self._scheduled_entry = None
        if not self._raft.is_leader or self._in_flight >= self.in_flight_max:
            return
        if not self._queue and not self._tick_wanted:
            return
        if self.callers.expected and self._await_callers():
            return
        if self._callers_timer is not None:
            self._end_wait_for_callers()
        now_s = asyncio.get_running_loop().time()
        if self._tick_wanted or len(self._queue) > 1 or self._queue[0].may_defer is None:
            self._recent_entries.append(now_s)
        elif self._defer(now_s):
            return
        if self._deferral_timer is not None:
            self._end_deferral()
        self._tick_wanted = False
        self._last_entry_at = now_s
        waited_s = now_s + QUEUE_WAIT_S - self._queue[0].deadline if self._queue else 0.0
        if self.overload.note(waited_s, now_s):
            self._log_overload_stage(waited_s)
        encoded, callbacks, jobs, size = self._take_queued()
        self.callers.on_proposed(has_leftovers=bool(self._queue))
        self._in_flight += 1
        self.batches_total += 1
        self.commands_total += len(encoded)
        on_outcome = partial(
            self._on_entry_outcome, callbacks, self.batches_total, self._raft.epoch, jobs, size
        )
        self._raft.propose_raw(encoded, on_outcome)
        if self._queue:
            self._on_enqueued()  # Commands that did not fit also need a timeout.

    def _take_queued(self) -> tuple[list[msgspec.Raw], list[ResultCallback | None], int, int]:
        """Return the commands of the next entry, their callbacks, their jobs and their size."""
        encoded: list[msgspec.Raw] = []
        callbacks: list[ResultCallback | None] = []
        queue, jobs, size = self._queue, 0, 0
        while queue:
            queued = queue[0]
            if queued.lazy is not None:
                queued = queue[0] = _encode_proposals(queued.lazy.build(), queued.deadline)
                self._queue_bytes += queued.size
            count = len(encoded) + len(queued.encoded)
            if encoded and (count > BATCH_COMMANDS_MAX or size + queued.size > BATCH_BYTES_TARGET):
                break
            queue.popleft()
            jobs += queued.jobs
            size += queued.size
            self._queue_bytes -= queued.size
            encoded += queued.encoded
            callbacks += queued.callbacks
        return encoded, callbacks, jobs, size

    def _on_entry_outcome(
        self,
        callbacks: list[ResultCallback | None],
        batch_number: int,
        epoch: int,
        jobs: int,
        size: int,
        outcome: ProposalOutcome,
        results: object,
    ) -> None:
        """Handle the outcome of an entry. Raft calls this after the entry is applied or lost."""
        self._in_flight -= 1
        self.callers.on_outcome()
        if self.room:
            self.room.note_settled(jobs, size)
        # The next entry no longer has to wait for this one.
        if self._scheduled_entry is not None:
            self._scheduled_entry.cancel()
            self._scheduled_entry = None
        if outcome is ProposalOutcome.APPLIED and _is_applied_in_own_epoch(results):
            self.committed_batch, self.committed_epoch = batch_number, epoch
        self._deliver_results(callbacks, outcome, results)
        if self._queue or self._tick_wanted:
            self._schedule_entry()

    def _deliver_results(
        self, callbacks: list[ResultCallback | None], outcome: ProposalOutcome, results: object
    ) -> None:
        if outcome is not ProposalOutcome.APPLIED:
            _fail(callbacks, self._error(outcome, results))
            return
        command_results = results if isinstance(results, list) else []
        if len(command_results) != len(callbacks):
            # The entry could not be decoded, or the results do not match it. It changed nothing.
            command_results = [Rejected.UNDECODABLE] * len(callbacks)
        for callback, result in zip(callbacks, command_results, strict=True):
            if callback is None:
                continue
            if result is Rejected.STALE_EPOCH:
                callback.on_failed(NotLeader(self._raft.leader_http))
            else:
                callback.on_applied(result)

    def _log_overload_stage(self, waited_s: float) -> None:
        log.warning(
            "a command waited %.1f s to be written to the log, so the load-shedding "
            "stage changes: %s",
            waited_s,
            STAGES[self.overload.stage],
        )

    def _error(self, outcome: ProposalOutcome, reason: object) -> Exception:
        if outcome is not ProposalOutcome.REFUSED:
            return OutcomeUnknown()
        if isinstance(reason, str) and reason.startswith(DISK_FULL):
            return DiskFull(reason, retry_after_s=DISK_FULL_RETRY_S)
        if isinstance(reason, str) and reason.startswith(BUSY):
            return Overloaded(reason)
        return NotLeader(self._raft.leader_http)

    def _expire(self) -> None:
        """Reject commands that have waited too long behind a stuck entry, such as when disks
        hang."""
        self._expiry_timer = None
        loop = asyncio.get_running_loop()
        while self._queue and self._queue[0].deadline <= loop.time():
            self._end_deferral()
            queued = self._queue.popleft()
            self._queue_bytes -= queued.size
            self._refuse(
                queued,
                CommitsStalled(
                    "earlier writes are not being committed, so this request was not started"
                ),
            )
        if self._queue:
            self._expiry_timer = loop.call_at(self._queue[0].deadline, self._expire)

    def _on_leadership(self, leads: bool) -> None:
        """Reject all queued commands when leadership ends. They were never proposed."""
        if leads:
            self._schedule_entry()
            return
        self._end_deferral()
        self._end_wait_for_callers()
        queued, self._queue, self._queue_bytes = self._queue, deque(), 0
        error = NotLeader(self._raft.leader_http)
        for each in queued:
            self._refuse(each, error)

    def _refuse(self, queued: QueuedCommands, error: Exception) -> None:
        """Fail queued commands that were never proposed."""
        if self.room:
            self.room.note_settled(queued.jobs, 0)
        if queued.lazy is not None:
            queued.lazy.on_failed(error)
        _fail(queued.callbacks, error)


def _never() -> bool:
    return False


def _is_applied_in_own_epoch(results: object) -> bool:
    """Return whether the entry was applied in the epoch that proposed it. An entry without commands
    gives no evidence, and returns False."""
    return isinstance(results, list) and bool(results) and results[0] is not Rejected.STALE_EPOCH


def _encode_proposals(
    proposals: Sequence[Proposal], deadline: float, jobs: int = 0
) -> QueuedCommands:
    encoded, callbacks, size = list[msgspec.Raw](), list[ResultCallback | None](), 0
    for command, callback in proposals:
        raw = _encode(command)
        size += len(raw)
        encoded.append(msgspec.Raw(raw))
        callbacks.append(callback)
    return QueuedCommands(None, encoded, callbacks, size, deadline, jobs)


def _fail(callbacks: Sequence[ResultCallback | None], error: Exception) -> None:
    for callback in callbacks:
        if callback is not None:
            callback.on_failed(error)


# -- record idempotency key ------------------------------------------------------------------------
# Records an idempotency key in the same log entry as the first command of its request.
#
# So a later leader knows the key if, and only if, the request has begun to take effect.


@dataclass(slots=True)
class IdempotencyRecord:
    """An idempotency key that waits for its request's first command. `command` is a submission
    without jobs, which stores nothing but the key. It is None once the proposer has taken it, and
    when the request is over."""

    command: SubmitJobs | None


# Set by the API for the request that it is answering.
IDEMPOTENCY_RECORD: ContextVar[IdempotencyRecord | None] = ContextVar("request_mark", default=None)
