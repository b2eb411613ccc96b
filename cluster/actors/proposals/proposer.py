"""Group commit: commands that arrive while an entry is in flight share the next entry.

A single command is proposed without delay, and a burst shares one entry, one fsync and one apply.
An entry costs far more than a command, so a second entry is sent early only if the first is slow
(distant replicas, a slow disk). The proposer does not interpret commands. A proposal without a
result is reported as unknown, never as failed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Generic, NamedTuple, Protocol, TypeVar

import msgspec

from cluster.actors.payloads.command_encryption import Sealer
from cluster.actors.proposals.audit_context import SIGNER, signed
from cluster.actors.services_for_api import (
    DiskFull,
    LevelTooLow,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from cluster.consensus import BUSY, DISK_FULL, ProposalOutcome
from cluster.machine.command_results import Rejected, Result
from cluster.machine.commands import Command, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL, level_needed
from cluster.policy.load_shedding import STAGES, Overload
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.proposer")

ENTRIES_IN_FLIGHT_MAX = 2
# With voters in several regions. One entry per IN_FLIGHT_WAIT_S then covers a round trip of 320 ms.
DISTANT_ENTRIES_IN_FLIGHT_MAX = 32
IN_FLIGHT_WAIT_S = 0.01  # How long to wait for the entry in flight. This adds about 10% throughput.
BATCH_BYTES_TARGET = 1 << 20  # A larger command gets an entry of its own.
BATCH_COMMANDS_MAX = 2_000
QUEUE_COMMANDS_MAX = 20_000
QUEUE_BYTES_MAX = 128 << 20
DISK_FULL_RETRY_S = 5
QUEUE_WAIT_S = 5.0  # A command that is queued for longer is rejected, so that the client can retry.

_encode = msgspec.msgpack.Encoder().encode
T = TypeVar("T")


class Caller(Protocol):
    """A callback that receives the outcome of a proposed command exactly once."""

    def on_applied(self, result: Result, /) -> None: ...
    def failed(self, error: Exception, /) -> None:
        """Handle a failed proposal. After NotLeader or Overloaded it is not in the log. After
        OutcomeUnknown it may be."""


class FutureCaller(Generic[T]):
    """A `Caller` that delivers the outcome through a future."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def on_applied(self, result: T) -> None:
        if not self.future.done():
            self.future.set_result(result)

    def failed(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)
            self.future.exception()  # Mark it as retrieved, in case the caller has stopped waiting.


# A command and its callback. The callback is None if a later command's result covers this one.
Part = tuple[Command, Caller | None]


class LateCommands(Protocol):
    """Commands that are built lazily, when their log entry is built. They are adjacent in it."""

    def parts(self) -> Sequence[Part]: ...
    def failed(self, error: Exception, /) -> None:
        """Report that the commands were dropped before they were built."""


class QueuedCommands(NamedTuple):
    """A queued group of commands for one log entry. They are encoded as soon as they are final."""

    late: LateCommands | None
    raws: list[msgspec.Raw]
    callers: list[Caller | None]
    size: int
    deadline: float


class Proposer:
    """Batches commands into log entries, and passes each result to its caller."""

    def __init__(
        self, raft: RaftState, overload_wait_s: float = 0.0, sealer: Sealer | None = None
    ) -> None:
        self._raft = raft
        self.sealer = sealer or Sealer(raft)
        self.overload = Overload(overload_wait_s)
        self._queue: deque[QueuedCommands] = deque()
        self._queue_bytes = 0
        self._in_flight = 0
        self.in_flight_max = ENTRIES_IN_FLIGHT_MAX
        self._next_pump: asyncio.Handle | None = None
        self._last_pump = 0.0
        self._tick_wanted = False
        self._delay = CommitDelay()
        self._last_commit = 0.0
        self._expiry: asyncio.TimerHandle | None = None
        self.batches_total = 0
        # The number of the latest committed batch, counted like `batches_total`.
        self.committed_batch = 0
        self.committed_epoch = 0  # The epoch in which that batch was proposed.
        self.commands_total = 0
        raft.on_leadership(self._on_leadership)

    def propose(self, command: Command) -> asyncio.Future[Result]:
        """Propose a command. Return a future for its result after it is committed and applied.

        Raises NotLeader, Overloaded or LevelTooLow at once if nothing was proposed. The future
        raises NotLeader or Overloaded if the command is not in the log, and OutcomeUnknown if it
        may be.
        """
        return self.propose_all((command,))

    def propose_all(self, commands: Sequence[Command]) -> asyncio.Future[Result]:
        """Propose several commands, and return a future for the result of the last. When it
        resolves, the others have been applied or never will be. Raises the same errors as
        `propose`."""
        self._require_place()
        if self._raft.feature_level < HIGHEST_LEVEL:
            self._require_level(commands)  # Check before encryption and signing wrap the commands.
        if self.sealer.is_on:
            commands = [*map(self.sealer.command, commands)]
        if SIGNER.get():
            commands = [*map(signed, commands)]
        caller: FutureCaller[Result] = FutureCaller()
        deadline, last = asyncio.get_running_loop().time() + QUEUE_WAIT_S, commands[-1]
        for command in commands:
            self._put(_encoded([(command, caller if command is last else None)], deadline))
        self._added()
        return caller.future

    def propose_together(self, parts: Sequence[Part], *, is_sealed: bool = False) -> None:
        """Propose commands atomically: they are adjacent in one entry, or none is logged. Pass
        `is_sealed` if their payloads are already encrypted. Raises the same errors as `propose`."""
        self._require_place()
        if self.sealer.is_on and not is_sealed:
            parts = [(self.sealer.command(command), caller) for command, caller in parts]
        if self._raft.feature_level < HIGHEST_LEVEL:
            self._require_level([command for command, _ in parts])
        self._put(_encoded(parts, asyncio.get_running_loop().time() + QUEUE_WAIT_S))
        self._added()

    def propose_late(self, late: LateCommands) -> None:
        """Propose like `propose_together`, but build the commands only when their entry is built.
        The caller must encrypt their payloads."""
        self._require_place()
        deadline = asyncio.get_running_loop().time() + QUEUE_WAIT_S
        self._put(QueuedCommands(late, [], [], 0, deadline))
        self._added()

    def _put(self, waiting: QueuedCommands) -> None:
        mark = REQUEST_MARK.get()
        if mark is not None and mark.command is not None:
            first, mark.command = _encoded([(mark.command, None)], waiting.deadline), None
            if waiting.late is None:
                raws, callers = first.raws + waiting.raws, first.callers + waiting.callers
                waiting = QueuedCommands(
                    None, raws, callers, first.size + waiting.size, waiting.deadline
                )
            else:
                self._put(first)
        self._queue.append(waiting)
        self._queue_bytes += waiting.size

    def _require_place(self) -> None:
        if not self._raft.is_leader:
            raise NotLeader(self._raft.leader_http)
        if len(self._queue) >= QUEUE_COMMANDS_MAX or self._queue_bytes >= QUEUE_BYTES_MAX:
            raise Overloaded(
                "the proposal queue is full: too many commands are waiting to be written to the log"
            )

    def _require_level(self, commands: Sequence[Command]) -> None:
        """Raise LevelTooLow if a command needs a higher feature level than the cluster has."""
        for command in commands:
            needed = level_needed(command)
            if needed > self._raft.feature_level:
                raise LevelTooLow(type(command).__name__, needed, self._raft.feature_level)

    def _added(self) -> None:
        self._wake()
        if self._expiry is None and self._in_flight:
            loop = asyncio.get_running_loop()
            self._expiry = loop.call_later(QUEUE_WAIT_S, self._expire)

    def count_submission(self) -> None:
        """Count a client's submission that has joined the waiting commands."""
        if self._delay.arrived() and self._next_pump is not None and not self._in_flight:
            self._next_pump.cancel()
            self._next_pump = asyncio.get_running_loop().call_soon(self._pump)

    def tick(self) -> None:
        """Propose a batch even if there is no command, to advance the replicated time."""
        self._tick_wanted = True
        self._wake()

    @property
    def queued(self) -> int:
        return len(self._queue)

    @property
    def is_busy(self) -> bool:
        """Whether any command is queued or in flight."""
        return bool(self._queue or self._in_flight)

    def _wake(self) -> None:
        """Schedule the next entry. If an entry is in flight, wait for it for up to
        IN_FLIGHT_WAIT_S."""
        if self._next_pump is not None or self._in_flight >= self.in_flight_max:
            return
        loop = asyncio.get_running_loop()
        if self._in_flight:
            self._next_pump = loop.call_at(self._last_pump + IN_FLIGHT_WAIT_S, self._pump)
        elif self._delay.is_on:
            self._next_pump = loop.call_at(self._last_commit + DELAY_S, self._pump)
        else:
            self._next_pump = loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._next_pump = None
        if not self._raft.is_leader or self._in_flight >= self.in_flight_max:
            return
        if not self._queue and not self._tick_wanted:
            return
        self._tick_wanted = False
        self._last_pump = now_s = asyncio.get_running_loop().time()
        waited_s = now_s + QUEUE_WAIT_S - self._queue[0].deadline if self._queue else 0.0
        if self.overload.note(waited_s, now_s):
            log.warning(
                "a command waited %.1f s to be written to the log, so the load-shedding "
                "stage changes: %s",
                waited_s,
                STAGES[self.overload.stage],
            )
        raws, callers = self._gather()
        submissions = self._delay.take()
        self._in_flight += 1
        self.batches_total += 1
        number, epoch = self.batches_total, self._raft.epoch
        self.commands_total += len(raws)

        def answered(outcome: ProposalOutcome, results: object) -> None:
            self._in_flight -= 1
            if self._next_pump is not None:  # The next entry no longer has to wait for this one.
                self._next_pump.cancel()
                self._next_pump = None
            if outcome is ProposalOutcome.APPLIED and _is_of_leader(results):
                self.committed_batch, self.committed_epoch = number, epoch
                if submissions and not self._in_flight:
                    self._last_commit = asyncio.get_running_loop().time()
                    self._delay.committed(submissions)
            self._answer_callers(callers, outcome, results)
            if self._queue or self._tick_wanted:
                self._wake()

        self._raft.propose_raw(raws, answered)
        if self._queue:
            self._added()  # Commands that did not fit also need a timeout.

    def _gather(self) -> tuple[list[msgspec.Raw], list[Caller | None]]:
        raws: list[msgspec.Raw] = []
        callers: list[Caller | None] = []
        queue, size = self._queue, 0
        while queue:
            waiting = queue[0]
            if waiting.late is not None:
                waiting = queue[0] = _encoded(waiting.late.parts(), waiting.deadline)
                self._queue_bytes += waiting.size
            count = len(raws) + len(waiting.raws)
            if raws and (count > BATCH_COMMANDS_MAX or size + waiting.size > BATCH_BYTES_TARGET):
                break
            queue.popleft()
            size += waiting.size
            self._queue_bytes -= waiting.size
            raws += waiting.raws
            callers += waiting.callers
        return raws, callers

    def _answer_callers(
        self, callers: list[Caller | None], outcome: ProposalOutcome, results: object
    ) -> None:
        if outcome is not ProposalOutcome.APPLIED:
            _fail(callers, self._error(outcome, results))
            return
        answers = results if isinstance(results, list) else []
        if len(answers) != len(callers):
            # The entry could not be decoded, or the results do not match it. It changed nothing.
            answers = [Rejected.UNDECODABLE] * len(callers)
        for caller, result in zip(callers, answers, strict=True):
            if caller is None:
                continue
            if result is Rejected.STALE_EPOCH:
                caller.failed(NotLeader(self._raft.leader_http))
            else:
                caller.on_applied(result)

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
        self._expiry = None
        loop = asyncio.get_running_loop()
        while self._queue and self._queue[0].deadline <= loop.time():
            waiting = self._queue.popleft()
            self._queue_bytes -= waiting.size
            _refuse(
                waiting,
                Overloaded(
                    "earlier writes are not being committed, so this request was not started"
                ),
            )
        if self._queue:
            self._expiry = loop.call_at(self._queue[0].deadline, self._expire)

    def _on_leadership(self, leads: bool) -> None:
        """Reject all queued commands when leadership ends. They were never proposed."""
        if leads:
            self._wake()
            return
        waiting, self._queue, self._queue_bytes = self._queue, deque(), 0
        error = NotLeader(self._raft.leader_http)
        for each in waiting:
            _refuse(each, error)


def _is_of_leader(results: object) -> bool:
    """Return whether the entry was applied in the epoch that proposed it. An entry without commands
    gives no evidence, and returns False."""
    return isinstance(results, list) and bool(results) and results[0] is not Rejected.STALE_EPOCH


def _encoded(parts: Sequence[Part], deadline: float) -> QueuedCommands:
    raws, callers, size = list[msgspec.Raw](), list[Caller | None](), 0
    for command, caller in parts:
        raw = _encode(command)
        size += len(raw)
        raws.append(msgspec.Raw(raw))
        callers.append(caller)
    return QueuedCommands(None, raws, callers, size, deadline)


def _refuse(waiting: QueuedCommands, error: Exception) -> None:
    """Fail queued commands that were never proposed."""
    if waiting.late is not None:
        waiting.late.failed(error)
    _fail(waiting.callers, error)


def _fail(callers: Sequence[Caller | None], error: Exception) -> None:
    for caller in callers:
        if caller is not None:
            caller.failed(error)


# -- commit delay ----------------------------------------------------------------------------------
# Decides whether the next log entry waits a moment for clients that have just been answered.
#
# Blocking clients that submit in a loop split into two groups: one waits for the entry in flight,
# and the other for the next entry. An entry costs every node as much as several jobs do, so it is
# cheaper to let both groups share one entry. PostgreSQL's `commit_delay` serves the same purpose.
#
# The delay applies only while it works. If the clients do not come back in time, the following
# entries do not wait, and their number doubles with every further miss.

DELAY_S = 0.002
CLIENTS_MIN = 3  # With fewer clients, latency matters more than the cost of an entry.
CLIENTS_MAX = 32  # With more clients, entries are large anyway.
SKIPPED_MAX = 1_024  # entries


class CommitDelay:
    """Counts submissions. The proposer owns the timer."""

    def __init__(self) -> None:
        self._waiting = 0  # submissions for the next entry
        self._expected = 0  # the number that ends the delay; 0: there is no delay
        self._skip = 0  # entries that will not be delayed
        self._backoff = 0  # what `_skip` was after the last miss

    @property
    def is_on(self) -> bool:
        return self._expected > 0

    def arrived(self) -> bool:
        """Counts a submission. Returns whether it ends the delay."""
        self._waiting += 1
        if self._waiting != self._expected:
            return False
        self._expected = 0
        self._backoff //= 2
        return True

    def take(self) -> int:
        """Returns the number of submissions for the entry that is being built, and reset that
        count."""
        if self._expected:
            self._expected = 0
            self._skip = self._backoff = min(2 * self._backoff + 1, SKIPPED_MAX)
        taken, self._waiting = self._waiting, 0
        return taken

    def committed(self, answered: int) -> None:
        """Record that `answered` submissions were committed. Their clients may submit again at
        once."""
        clients = answered + self._waiting
        if not answered or not CLIENTS_MIN <= clients <= CLIENTS_MAX:
            return
        if self._skip:
            self._skip -= 1
        else:
            self._expected = clients


# -- record idempotency key ------------------------------------------------------------------------
# Records an idempotency key in the same log entry as the first command of its request.
#
# So a later leader knows the key if, and only if, the request has begun to take effect.


@dataclass(slots=True)
class RequestMark:
    """`command` is a submission without jobs, which stores nothing but the key. It is None once the
    proposer has taken it, and when the request is over."""

    command: SubmitJobs | None


# Set by the API for the request that it is answering.
REQUEST_MARK: ContextVar[RequestMark | None] = ContextVar("request_mark", default=None)
