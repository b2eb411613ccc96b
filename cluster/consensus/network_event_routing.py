"""Routes network events to the Raft components, and drops and counts invalid messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .component_dependencies import RaftComponent, Shared
from .log.full_disk_handling import Space
from .members.rejected_by_peers import PeerRejections
from .network.mesh import Connected, Disconnected, Event, Received, Refused
from .network.message_format import (
    Append,
    AppendReply,
    FrameError,
    HigherTerm,
    Message,
    NoSpace,
    PreVote,
    PreVoteReply,
    ReadAnswer,
    ReadAsk,
    ReadPing,
    ReadPong,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from .regions.region_coordinator import Regions
from .replication.election import Election
from .replication.follower_appends import Acceptor
from .replication.linearizable_reads import Reads
from .replication.replicator import Replicator
from .snapshots.receive_and_install import Installer

# This allows several elections per second for longer than any node could be offline. A faulty node
# could still leap this far a billion times before terms run out. The limit also keeps
# generations apart, so it must stay below half of `TERMS_PER_GENERATION`.
TERM_LEAP_MAX = 1 << 32


class Events(RaftComponent):
    """Dispatches network events. `fail(reason)` stops the node if a peer rejects it permanently."""

    def __init__(
        self,
        shared: Shared,
        election: Election,
        replicator: Replicator,
        reads: Reads,
        acceptor: Acceptor,
        doubts: PeerRejections,
        space: Space,
        regions: Regions,
        fail: Callable[[str], None],
    ) -> None:
        super().__init__(shared)
        self._election = election
        self._replicator = replicator
        self._acceptor = acceptor
        self._doubts = doubts
        self._fencing = regions.fencing
        self._fail = fail
        self._old_connections = not shared.guards.on("old_connection")
        self.installer: Installer | None = None
        self._handlers: dict[type[Message], Callable[[str, Any], None]] = {
            AppendReply: replicator.on_reply,
            SnapshotReply: replicator.on_snapshot_reply,
            PreVote: election.on_pre_vote,
            PreVoteReply: election.on_pre_vote_reply,
            RequestVote: election.on_request_vote,
            VoteReply: election.on_vote_reply,
            HigherTerm: lambda _, message: election.on_higher_term(message),
            TimeoutNow: election.on_timeout_now,
            NoSpace: space.on_follower_full,
            ReadPing: reads.on_ping,
            ReadPong: reads.on_pong,
            ReadAsk: reads.on_ask,
            ReadAnswer: reads.on_answer,
            **regions.handlers,
        }

    def handle(self, event: Event) -> None:
        if isinstance(event, Received):
            self.on_message(event)
        elif isinstance(event, Connected):
            self._doubts.on_connected(event.peer)
            self._fencing.peer_connected(event.peer)
            self._engine.peer_connected(event.peer)
            self._replicator.peer_connected(event.peer)
        elif isinstance(event, Refused):
            if (reason := self._doubts.on_refused(event)) is not None:
                self._fail(reason)
        elif isinstance(event, Disconnected) and not self._network.epoch(event.peer):
            self._engine.peer_disconnected(event.peer)
            self._election.peer_lost(event.peer)

    def on_message(self, event: Received) -> None:
        peer, message, blob = event.peer, event.message, event.blob
        if event.epoch != self._network.epoch(peer) and not self._old_connections:
            self._counters.dropped["old_connection"] += 1
            return
        if implausibility := implausibility_of(message, len(blob), self._engine.term):
            self._counters.dropped[implausibility] += 1
            return
        handler = self._handlers.get(type(message))
        try:
            if handler is not None:
                handler(peer, message)
            elif isinstance(message, Append):
                self._acceptor.on_append(peer, message, blob)
            elif isinstance(message, SnapshotChunk):
                if self._acceptor.on_chunk_received(peer, message) and self.installer is not None:
                    self.installer.on_chunk(peer, message, bytes(blob))
            else:
                self._counters.dropped["unexpected_message"] += 1
        except FrameError as error:
            self._counters.dropped[error.reason] += 1


def implausibility_of(message: Message, blob_bytes: int, own_term: int) -> str:
    """Return the counter name for an impossible message, or "" if the message is plausible.

    The decoder checks types and ranges, and Raft assumes that members do not lie. These checks only
    keep a bug in one member from causing irreversible harm, especially a term so high that no
    election could follow it.
    """
    if getattr(message, "term", 0) > own_term + TERM_LEAP_MAX:
        return "absurd_term"
    contradicts = CONTRADICTIONS.get(type(message))
    return "absurd_message" if contradicts and contradicts(message, blob_bytes) else ""


def _is_implausible_append(message: Append, blob_bytes: int) -> bool:
    return message.prev_term > message.term or bool(blob_bytes) != bool(message.count)


def _is_implausible_campaign(message: RequestVote | PreVote, blob_bytes: int) -> bool:
    return message.last_term > message.term


def _is_implausible_chunk(message: SnapshotChunk, blob_bytes: int) -> bool:
    return message.index_term > message.term or message.offset + blob_bytes > message.size


CONTRADICTIONS: dict[type[Message], Callable[[Any, int], bool]] = {
    Append: _is_implausible_append,
    RequestVote: _is_implausible_campaign,
    PreVote: _is_implausible_campaign,
    SnapshotChunk: _is_implausible_chunk,
}
