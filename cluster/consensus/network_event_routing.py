"""Routes network events to the Raft components, and drops and counts invalid messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .component_dependencies import Shared, Side
from .log.full_disk_handling import Space
from .members.rejected_by_peers import Doubts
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
from .replication.message_checks import implausibility_of
from .replication.replicator import Replicator
from .snapshots.install import Installer


class Events(Side):
    """Dispatches network events. `fail(reason)` stops the node if a peer rejects it permanently."""

    def __init__(
        self,
        shared: Shared,
        election: Election,
        replicator: Replicator,
        reads: Reads,
        acceptor: Acceptor,
        doubts: Doubts,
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
            NoSpace: space.on_told,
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
        if absurdity := implausibility_of(message, len(blob), self._engine.term):
            self._counters.dropped[absurdity] += 1
            return
        handler = self._handlers.get(type(message))
        try:
            if handler is not None:
                handler(peer, message)
            elif isinstance(message, Append):
                self._acceptor.on_append(peer, message, blob)
            elif isinstance(message, SnapshotChunk):
                if self._acceptor.on_chunk_heard(peer, message) and self.installer is not None:
                    self.installer.on_chunk(peer, message, bytes(blob))
            else:
                self._counters.dropped["unexpected_message"] += 1
        except FrameError as error:
            self._counters.dropped[error.reason] += 1
