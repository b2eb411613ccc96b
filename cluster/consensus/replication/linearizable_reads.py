"""Linearizable reads without a log entry, using ReadIndex (Raft thesis 6.4; fixes A10).

The leader notes its commit index and then asks a majority to confirm its leadership. A follower
asks the leader for that index. The index covers everything committed before the request. No clock
is involved, so a paused or partitioned leader cannot serve stale data. One round serves all reads
that were waiting when it began. If the leader changes, a read is retried until its deadline, and
every read gets a result.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.network.message_format import (
    HigherTerm,
    ReadIndexReply,
    ReadIndexRequest,
    ReadPing,
    ReadPong,
)
from cluster.consensus.public_types import ReadCallback, ReadError, ReadFailure
from cluster.consensus.pysyncobj_patches import now

from .replicator import Replicator

logger = logging.getLogger("quorate.consensus.reads")


@dataclass(slots=True)
class PendingRead:
    callback: ReadCallback
    deadline: float


@dataclass(frozen=True, slots=True)
class FollowerRead:
    """A follower's request for a read index. It includes the connection's epoch, because a
    restarted follower numbers its requests from 1 again."""

    peer: str
    epoch: int
    seq: int


@dataclass(slots=True)
class ConfirmationRound:
    """One round in which the leader confirms its leadership, started after noting `index`."""

    term: int
    seq: int
    index: int
    reads: list[PendingRead]
    follower_requests: list[FollowerRead]
    sent_at: float = 0.0
    confirmed_by: set[str] = field(default_factory=set)


@dataclass(slots=True)
class PendingReadIndex:
    """This follower's pending request to the leader, and the reads that wait for it."""

    leader: str
    epoch: int
    seq: int
    sent_at: float
    reads: list[PendingRead]


@dataclass(slots=True)
class ConfirmedReads:
    """Reads that may be served once `index` is applied here."""

    index: int
    reads: list[PendingRead]


class LinearizableReads(RaftComponent):
    """Serves linearizable reads, on the event loop only. Only `run_callbacks` calls the
    callbacks."""

    def __init__(self, dependencies: RaftDependencies, replicator: Replicator) -> None:
        super().__init__(dependencies)
        self._replicator = replicator
        self._resend_s = dependencies.config.heartbeat_ms / 1000
        self._seq = 0
        self._queued: list[PendingRead] = []  # Not yet part of a round or request.
        self._follower_requests: dict[
            str, FollowerRead
        ] = {}  # The newest request of each follower.
        self._round: ConfirmationRound | None = None
        self._pending_request: PendingReadIndex | None = None
        self._request_not_before = 0.0
        self._confirmed: list[ConfirmedReads] = []
        self._ended: deque[tuple[PendingRead, int | ReadError]] = deque()
        self._pending_count = 0
        self._next_deadline = 0.0
        # Without the lease, a later generation may have acknowledged writes.
        self.lacks_lease: Callable[[], bool] = lambda: False

    def __len__(self) -> int:
        return self._pending_count

    @property
    def is_busy(self) -> bool:
        """True if any read, request or round is pending."""
        return bool(self._pending_count or self._follower_requests or self._round)

    def submit(self, callback: ReadCallback, timeout_ms: int) -> None:
        """Start a read. `callback` later gets an applied index that covers every write acknowledged
        before this call, or a ReadError. It is called once, and never from inside this call."""
        read = PendingRead(callback, now() + timeout_ms / 1000)
        self._counters.reads += 1
        if self._pending_count >= self._config.reads_max:
            self._pending_count += 1
            self._end(read, ReadError(ReadFailure.OVERLOADED))
            return
        self._pending_count += 1
        if not self._guards.on("a10_read_index"):
            self._end(read, self._engine.applied_index)
            return
        if self._pending_count == 1:
            self._next_deadline = read.deadline
        self._next_deadline = min(self._next_deadline, read.deadline)
        self._queued.append(read)

    def step(self) -> None:
        """Advance all pending reads. Called in each run."""
        if not self.is_busy:
            return
        if self._engine.is_leader:
            self._step_as_leader()
        else:
            self._step_as_follower()
        self._serve_applied()
        if self._pending_count and now() >= self._next_deadline:
            self._expire()

    def end_all(self, reason: ReadFailure) -> None:
        """Fail all pending reads, because this node is stopping."""
        for reads in self._all_read_lists():
            for read in reads:
                self._end(read, ReadError(reason))
            reads.clear()
        self._follower_requests.clear()

    def run_callbacks(self) -> None:
        """Call the callbacks of finished reads. Exceptions are logged and counted."""
        while self._ended:
            read, result = self._ended.popleft()
            try:
                read.callback(result)
            except Exception:  # A bug in a callback must not stop the node.
                self._counters.errors["callback"] += 1
                logger.exception(
                    "a read's callback raised an exception: this is a bug, and the node keeps "
                    "running"
                )

    # The leader's side ---------------------------------------------------------------------

    def _step_as_leader(self) -> None:
        self._cancel_request()
        current = self._round
        if current is not None and current.term != self._engine.term:
            self._cancel_round()
            current = None
        if current is None or not (current.reads or current.follower_requests):
            self._begin_round()
        elif now() - current.sent_at >= self._resend_s:
            self._ping(current)

    def _begin_round(self) -> None:
        self._round = None
        if not (self._queued or self._follower_requests) or self.lacks_lease():
            return
        index = self._commit_index()
        if index < self._engine.noop_index():
            return  # The commit index may be stale until an entry of this term commits.
        self._seq += 1
        follower_requests = list(self._follower_requests.values())
        self._round = ConfirmationRound(
            self._engine.term, self._seq, index, self._queued, follower_requests
        )
        self._queued = []
        self._follower_requests = {}
        self._ping(self._round)
        self._finish_if_confirmed(self._round)

    def _commit_index(self) -> int:
        """Return the commit index. On a sole voter, it is limited to the durable index (A9)."""
        commit = self._engine.commit_index
        if not self._member_tracker.is_only_voter or not self._guards.on("a9_own_disk"):
            return commit
        return min(commit, self._journal.durable_index)

    def _ping(self, current: ConfirmationRound) -> None:
        current.sent_at = now()
        ping = ReadPing(current.term, current.seq)
        for peer in self._member_tracker.voters:
            if peer not in current.confirmed_by:
                self._send_queue.send(peer, ping)

    def on_pong(self, peer: str, message: ReadPong) -> None:
        current, engine = self._round, self._engine
        if current is None or (message.term, message.seq) != (current.term, current.seq):
            return
        if engine.is_leader and engine.term == current.term:
            current.confirmed_by.add(peer)
            self._finish_if_confirmed(current)

    def _finish_if_confirmed(self, current: ConfirmationRound) -> None:
        if not self._member_tracker.is_majority(current.confirmed_by | {self._config.node_id}):
            return
        self._round = None
        self._counters.read_rounds += 1
        self._wait_applied(current.index, current.reads)
        if current.follower_requests:
            # The followers need the commit index to apply that far.
            self._replicator.send(heartbeat=False, announce=True)
        for follower_request in current.follower_requests:
            if follower_request.epoch == self._network.epoch(follower_request.peer):
                self._send_queue.send(
                    follower_request.peer, ReadIndexReply(follower_request.seq, current.index)
                )

    def on_ask(self, peer: str, message: ReadIndexRequest) -> None:
        if not self._engine.is_leader:
            self._send_queue.send(peer, ReadIndexReply(message.seq, 0))
            return
        follower_request = FollowerRead(peer, self._network.epoch(peer), message.seq)
        if self._round is None or follower_request not in self._round.follower_requests:
            self._follower_requests[peer] = follower_request

    def _cancel_round(self) -> None:
        """Cancel the round after losing leadership. Local reads are requeued; followers ask
        again."""
        self._follower_requests.clear()
        if self._round is not None:
            self._queued = self._round.reads + self._queued
            self._round = None

    # The follower's side -------------------------------------------------------------------

    def on_ping(self, peer: str, message: ReadPing) -> None:
        """Confirm the leader without waiting for the disk. A vote for another node would already
        have raised this node's term."""
        engine = self._engine
        if message.term == engine.term and engine.leader() == peer:
            self._send_queue.send(peer, ReadPong(message.term, message.seq))
        elif message.term < engine.term and self._guards.on("c3_higher_term"):
            self._send_queue.send_when_durable(peer, HigherTerm(engine.term))

    def _step_as_follower(self) -> None:
        self._cancel_round()
        leader = self._engine.leader() or ""
        epoch = self._network.epoch(leader)
        request = self._pending_request
        if request is not None and (request.leader, request.epoch) != (leader, epoch):
            self._cancel_request()
        request = self._pending_request
        if request is None or not request.reads:
            self._request_read_index(leader, epoch)
        elif now() - request.sent_at >= self._resend_s:
            request.sent_at = now()
            self._send_queue.send(leader, ReadIndexRequest(request.seq))

    def _request_read_index(self, leader: str, epoch: int) -> None:
        self._pending_request = None
        if not self._queued or not epoch or now() < self._request_not_before:
            return
        self._seq += 1
        self._pending_request = PendingReadIndex(leader, epoch, self._seq, now(), self._queued)
        self._queued = []
        self._send_queue.send(leader, ReadIndexRequest(self._seq))

    def on_answer(self, peer: str, message: ReadIndexReply) -> None:
        request = self._pending_request
        if request is None or (request.leader, request.seq) != (peer, message.seq):
            return
        if message.index:
            self._pending_request = None
            self._wait_applied(message.index, request.reads)
        else:
            # That node is not the leader; wait to learn the new one.
            self._request_not_before = now() + self._resend_s
            self._cancel_request()

    def _cancel_request(self) -> None:
        if self._pending_request is not None:
            self._queued = self._pending_request.reads + self._queued
            self._pending_request = None

    # Ends ----------------------------------------------------------------------------------

    def _wait_applied(self, index: int, reads: list[PendingRead]) -> None:
        if reads:
            self._confirmed.append(ConfirmedReads(index, reads))

    def _serve_applied(self) -> None:
        applied = self._engine.applied_index
        if not any(confirmed.index <= applied for confirmed in self._confirmed):
            return
        for confirmed in self._confirmed:
            if confirmed.index <= applied:
                for read in confirmed.reads:
                    self._end(read, confirmed.index)
        self._confirmed = [c for c in self._confirmed if c.index > applied]

    def _end(self, read: PendingRead, result: int | ReadError) -> None:
        self._pending_count -= 1
        self._counters.reads_failed += isinstance(result, ReadError)
        self._ended.append((read, result))

    def _all_read_lists(self) -> Iterator[list[PendingRead]]:
        yield self._queued
        if self._round is not None:
            yield self._round.reads
        if self._pending_request is not None:
            yield self._pending_request.reads
        for confirmed in self._confirmed:
            yield confirmed.reads

    def _expire(self) -> None:
        now_s = now()
        for reads in self._all_read_lists():
            expired = [read for read in reads if read.deadline <= now_s]
            if expired:
                reason = self._timeout_reason(reads)
                reads[:] = [read for read in reads if read.deadline > now_s]
                for read in expired:
                    self._end(read, ReadError(reason))
        deadlines = [read.deadline for reads in self._all_read_lists() for read in reads]
        self._next_deadline = min(deadlines, default=0.0)

    def _timeout_reason(self, reads: list[PendingRead]) -> ReadFailure:
        if any(confirmed.reads is reads for confirmed in self._confirmed):
            return ReadFailure.BEHIND
        if self._engine.is_leader:
            return ReadFailure.NO_QUORUM
        if self._engine.leader() is None:
            return ReadFailure.NO_LEADER
        return ReadFailure.NO_ANSWER
