"""The leader's side of replication: sends entries with flow control and advances the commit index.

It replaces pysyncobj's sender, which rewinds on every acknowledgement (A3), resends without limit
and encodes each batch once per follower. Only acknowledgements of the current term count (A4). An
entry is committed when a majority of disks hold it, with or without the leader's own disk (A9).
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.log.full_disk_handling import DiskSpace
from cluster.consensus.network.message_format import (
    EMPTY_BLOB,
    Append,
    AppendReply,
    Blob,
    SnapshotReply,
    encode_entries,
)
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.snapshots.send import SnapshotSender
from cluster.consensus.snapshots.store import SnapshotStore

from .proposals import Proposals
from .quorum import committable_index

BATCH_BYTES = 1 << 20
WINDOW_BYTES = 32 << 20
WINDOW_MESSAGES = 128
# How far commits may run ahead of the leader's disk; those entries are in memory.
OWN_LAG_ENTRIES_MAX = 100


@dataclass
class FollowerProgress:
    """The leader's replication state for one follower in the current term."""

    next_index: int  # The next entry to send.
    seq: int = 0
    rewind_seq: int = 0  # replies to messages before it may not rewind again
    match_index: int = 0  # durable at the follower; may be ahead of the leader's own disk
    sent_commit: int = 0
    epoch: int = 0  # The epoch of the connection that this state applies to.
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes)
    in_flight_bytes: int = 0
    sender: SnapshotSender | None = None
    backlog_end: int = 0  # The end of the leader's log when the follower installed a snapshot.

    def next_seq(self) -> int:
        self.seq += 1
        return self.seq

    def forget_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.rewind_seq = self.seq + 1

    def window_open(self) -> bool:
        return len(self.in_flight) < WINDOW_MESSAGES and self.in_flight_bytes < WINDOW_BYTES


class Replicator(RaftComponent):
    """Replicates the leader's log to all followers and computes the commit index."""

    def __init__(self, dependencies: RaftDependencies, space: DiskSpace) -> None:
        super().__init__(dependencies)
        self._space = space
        self._waits_for_disk = dependencies.guards.on("persist_then_speak")
        self._has_window = dependencies.guards.on("flow_window")
        self._never_rewinds = dependencies.guards.on("a3_no_rewind")
        self._counts_own_disk = dependencies.guards.on("a9_own_disk")
        self._counts_own_term = dependencies.guards.on("own_term_commit")
        self._progress: dict[str, FollowerProgress] = {}
        self._highest_match_index = 0  # The highest index that any follower has acknowledged.
        self._batch_cache: dict[int, tuple[int, bool, Blob]] = {}  # first -> (last, is full, blob)
        self._last_append: tuple[tuple[int | str | None, ...], Append] | None = None
        self.snapshots: SnapshotStore | None = None
        self.on_suspect_snapshot: Callable[[int], None] = lambda index: None
        self.has_wrong_state: Callable[[], bool] = lambda: False

    # Life of a leadership ------------------------------------------------------------------

    def begin(self) -> None:
        self.end()
        self.members_changed()

    def members_changed(self) -> None:
        """Start replicating to new members, including learners, and stop for removed ones."""
        for peer in [peer for peer in self._progress if peer not in self._member_tracker.others]:
            self._drop_sender(self._progress.pop(peer))
        for peer in self._member_tracker.others:
            if peer not in self._progress:
                self._progress[peer] = FollowerProgress(self._journal.last_index + 1)

    def end(self) -> None:
        self.drop_senders()
        self._progress = {}
        self._highest_match_index = 0
        self._batch_cache.clear()
        self._last_append = None

    def peer_connected(self, peer: str) -> None:
        """Resume from the last acknowledged entry after a reconnect, as messages in flight were
        lost."""
        progress = self._progress.get(peer)
        if progress is None or not self._engine.is_leader:
            return
        epoch = self._network.epoch(peer)
        if epoch == progress.epoch:
            return
        progress.epoch = epoch
        progress.forget_in_flight()
        progress.sent_commit = 0
        self._drop_sender(progress)
        if progress.match_index:
            progress.next_index = progress.match_index + 1

    def match_index(self, peer: str) -> int:
        progress = self._progress.get(peer)
        return progress.match_index if progress is not None else 0

    def lowest_sender_index(self) -> int | None:
        """Return the index of the oldest snapshot being sent."""
        indexes = [p.sender.index for p in self._progress.values() if p.sender is not None]
        return min(indexes) if indexes else None

    def lowest_needed_index(self) -> int | None:
        """Return the index after which the log must be kept for followers that receive a snapshot,
        or the entries written during its transfer (C5). Without those entries, such a follower
        needs another snapshot, and may never catch up."""
        indexes = [
            progress.sender.index if progress.sender is not None else progress.match_index
            for peer, progress in self._progress.items()
            if progress.sender is not None
            or (progress.match_index < progress.backlog_end and self._network.epoch(peer))
        ]
        # Keeping the log does not help a follower whose next entry is already gone.
        return min((index for index in indexes if index >= self._journal.first_index), default=None)

    def clear_snapshot_suspicion(self, index: int) -> None:
        """Resume sending a snapshot that a follower rejected, because the local file is intact."""
        for progress in self._progress.values():
            if progress.sender is not None and progress.sender.index == index:
                progress.sender.is_suspect = False

    def drop_senders(self) -> None:
        """Cancel all snapshot transfers, so that they restart with the newest snapshot."""
        for progress in self._progress.values():
            self._drop_sender(progress)

    # Sending -------------------------------------------------------------------------------

    def send(self, *, heartbeat: bool, announce: bool = False) -> None:
        """Send new entries to all followers. A follower without new entries gets a heartbeat or the
        new commit index, if requested."""
        journal = self._journal
        # A sole voter becomes leader before its term is durable. After a power loss it could lead
        # the same term again, and a learner could not tell the two apart.
        is_term_durable = journal.hard_state_generation <= journal.durable_generation
        if not self._engine.is_leader or (self._waits_for_disk and not is_term_durable):
            return
        if heartbeat:
            self._align_sequences()
        for peer, progress in self._progress.items():
            is_caught_up = progress.next_index > journal.last_index and progress.sender is None
            lacks_commit = announce and progress.sent_commit < self._engine.commit_index
            if is_caught_up and not heartbeat and not lacks_commit:
                continue
            epoch = self._network.epoch(peer)
            if epoch:
                # The Connected event is still in the inbox, for example after a stall.
                if epoch != progress.epoch:
                    self.peer_connected(peer)
                self._send_to(peer, progress, heartbeat=heartbeat, announce=announce)

    def has_unsent(self, peer: str) -> bool:
        """Return whether entries or a snapshot are waiting to be sent to this follower."""
        progress = self._progress.get(peer)
        return progress is not None and (
            progress.next_index <= self._journal.last_index or progress.sender is not None
        )

    def _align_sequences(self) -> None:
        """Equalize the followers' sequence numbers, so that one encoded message serves them all."""
        seq = max((progress.seq for progress in self._progress.values()), default=0)
        for progress in self._progress.values():
            progress.seq = seq

    def _send_to(
        self, peer: str, progress: FollowerProgress, *, heartbeat: bool, announce: bool
    ) -> None:
        journal = self._journal
        if progress.sender is not None or progress.next_index <= journal.first_index:
            self._send_snapshot(peer, progress, heartbeat=heartbeat)
            return
        if progress.next_index <= journal.last_index and self._send_entries(peer, progress):
            return
        if heartbeat or (announce and progress.sent_commit < self._engine.commit_index):
            seq = progress.next_seq() if heartbeat else 0
            self._send_append(peer, progress, seq, 0, EMPTY_BLOB)

    def _send_entries(self, peer: str, progress: FollowerProgress) -> bool:
        """Send as many entries as the window allows. Return whether sending was attempted."""
        if self._space.is_peer_full(peer):
            return False
        first, last = progress.next_index, self._journal.last_index
        while (
            progress.next_index <= last
            and (progress.window_open() or not self._has_window)
            and self._network.writable(peer)
            and self._journal.is_entry_in_memory(progress.next_index)
        ):
            end, blob = self._batch(progress.next_index)
            count = end - progress.next_index + 1
            if not self._send_append(peer, progress, progress.next_seq(), count, blob):
                return True  # the connection has ended
            progress.next_index = end + 1
            progress.in_flight.append((end, blob.size))
            progress.in_flight_bytes += blob.size
            self._counters.entries_sent += count
        return progress.next_index > first

    def _send_append(
        self, peer: str, progress: FollowerProgress, seq: int, count: int, blob: Blob
    ) -> bool:
        prev_index, commit = progress.next_index - 1, self._engine.commit_index
        cache_key = seq, commit, prev_index, count, self._member_tracker.log_incarnation
        if self._last_append is None or self._last_append[0] != cache_key:
            term, previous_term = self._engine.term, self._journal.term_at(prev_index) or 0
            message = Append(term, seq, commit, prev_index, previous_term, count, cache_key[-1])
            self._last_append = cache_key, message
        progress.sent_commit = commit
        return self._network.send(peer, self._last_append[1], blob)

    def _batch(self, first: int) -> tuple[int, Blob]:
        """Return the last index and encoding of the batch from `first`. Recent batches are
        cached."""
        cached = self._batch_cache.get(first)
        journal = self._journal
        # A short batch is encoded anew when more entries could join it by now.
        if cached is not None and (cached[1] or cached[0] == journal.last_index):
            return cached[0], cached[2]
        entries = journal.entries(first, BATCH_BYTES, self._config.append_entries_max)
        blob = encode_entries(entries)
        last = entries[-1][1]
        if len(self._batch_cache) >= 4:
            self._batch_cache.pop(next(iter(self._batch_cache)))
        self._batch_cache[first] = (last, last < journal.last_index, blob)
        return last, blob

    # Answers -------------------------------------------------------------------------------

    def try_record_ack(self, peer: str, epoch: int, message: AppendReply) -> bool:
        """Record an acknowledgement without a full `RaftCore.run()`, if its entries are already
        committed and there is nothing to send. That covers heartbeat replies and the slower
        followers. Otherwise return False.
        """
        progress = self._progress.get(peer)
        if (
            progress is None
            or not message.success
            or message.next_index - 1 > self._engine.commit_index
            or message.term != self._engine.term
            or progress.next_index <= self._journal.last_index
            or epoch != self._network.epoch(peer)
            or self._member_tracker.needs_automatic_change
        ):
            return False
        self._record_ack(peer, progress, message)
        return True

    def on_reply(self, peer: str, message: AppendReply) -> None:
        engine = self._engine
        progress = self._progress.get(peer)
        if progress is None or not engine.is_leader:
            return
        if message.term != engine.term and self._guards.on("a4_ack_term"):
            self._counters.dropped["ack_of_other_term"] += 1
            return
        if message.reset:
            self._rewind(peer, progress, message)
        elif message.success:
            self._record_ack(peer, progress, message)
        else:
            engine.note_answer(peer)

    def _rewind(self, peer: str, progress: FollowerProgress, message: AppendReply) -> None:
        engine = self._engine
        engine.note_answer(peer)
        if self._guards.on("a3_no_rewind") and message.seq < progress.rewind_seq:
            self._counters.dropped["stale_reset"] += 1
            return
        progress.next_index = max(1, min(message.next_index, self._journal.last_index + 1))
        progress.forget_in_flight()
        self._counters.rewinds += 1
        prev_index = progress.next_index - 1
        if prev_index < progress.match_index:
            # It lost what it had acknowledged (a disk without fsync): never count that again.
            self._counters.errors["ack_withdrawn"] += 1
            progress.match_index = prev_index

    def _record_ack(self, peer: str, progress: FollowerProgress, message: AppendReply) -> None:
        engine, index = self._engine, message.next_index - 1
        if index > self._journal.last_index:
            self._counters.errors["ack_of_the_future"] += 1
            return
        engine.note_answer(peer)
        self._highest_match_index = max(self._highest_match_index, index)
        progress.match_index = max(progress.match_index, index)
        while progress.in_flight and progress.in_flight[0][0] <= index:
            progress.in_flight_bytes -= progress.in_flight.popleft()[1]
        if progress.sender is not None and index >= progress.sender.index:
            self._counters.snapshots_sent += 1
            progress.backlog_end = self._journal.last_index
            self._drop_sender(progress)
        if index >= progress.next_index or not self._never_rewinds:
            progress.next_index = index + 1

    def commit(self) -> None:
        """Advance the commit index to the last entry on a majority of disks, if that entry is of
        the current term. Entries of earlier terms commit only indirectly (Raft 5.4.2)."""
        engine, index = self._engine, self._quorum_index()
        if index <= engine.commit_index:
            return
        if self._journal.term_at(index) == engine.term or not self._counts_own_term:
            engine.commit(index)

    def lacks_space(self, peer: str) -> bool:
        """Return whether the peer has reported a full disk."""
        return self._space.is_peer_full(peer)

    def is_commit_due(self) -> bool:
        """Return whether a majority holds entries that are not yet marked as committed."""
        return self._quorum_index() > self._engine.commit_index

    def _quorum_index(self) -> int:
        """Return the last index on any majority of disks. A slow leader disk does not delay commits
        until it is OWN_LAG_ENTRIES_MAX entries behind."""
        journal, member_tracker, commit = (
            self._journal,
            self._member_tracker,
            self._engine.commit_index,
        )
        last = journal.last_index
        if commit == last or (
            self._highest_match_index <= commit and not member_tracker.is_only_voter
        ):
            return commit
        durable = journal.durable_index if self._counts_own_disk else last
        progress = self._progress
        stored = [durable] if member_tracker.is_voter else []
        for peer in member_tracker.voters:
            stored.append(progress[peer].match_index if peer in progress else 0)
        return committable_index(stored, durable + OWN_LAG_ENTRIES_MAX)

    def others_are_ahead(self) -> bool:
        """Return whether a majority of the voters have durable entries that the leader's disk
        lacks."""
        durable = self._journal.durable_index
        return self._member_tracker.is_majority(
            {peer for peer, progress in self._progress.items() if progress.match_index > durable}
        )

    # Snapshots -----------------------------------------------------------------------------

    def _send_snapshot(self, peer: str, progress: FollowerProgress, *, heartbeat: bool) -> None:
        if self.has_wrong_state():
            return  # The follower would adopt that state.
        if progress.sender is None:
            if self.snapshots is not None:
                progress.sender = SnapshotSender.open(
                    self.snapshots, self._config.snapshot_chunk_bytes
                )
            if progress.sender is None:
                self._counters.errors["no_snapshot_to_send"] += 1
                return
        sender = progress.sender
        if self._is_installing(progress):
            self._engine.note_answer(peer)
        has_room = self._network.writable(peer) and not self._space.is_peer_full(peer)
        for chunk, blob in sender.pump(
            self._engine.term, progress, heartbeat=heartbeat, room=has_room
        ):
            if not self._network.send(peer, chunk, blob):
                return
        if sender.is_suspect:
            self.on_suspect_snapshot(sender.index)

    def awaits_install(self) -> bool:
        """Return whether a silent follower is assumed to be alive because it installs a
        snapshot."""
        return any(self._is_installing(progress) for progress in self._progress.values())

    def _is_installing(self, progress: FollowerProgress) -> bool:
        if not self._guards.on("c4_install_alive"):
            return False
        return progress.sender is not None and progress.sender.is_installing()

    def on_snapshot_reply(self, peer: str, message: SnapshotReply) -> None:
        progress = self._progress.get(peer)
        if progress is None or not self._engine.is_leader:
            return
        if message.term != self._engine.term:
            return
        self._engine.note_answer(peer)
        if progress.sender is not None:
            progress.sender.on_reply(message)
            if progress.sender.is_suspect:
                self.on_suspect_snapshot(progress.sender.index)
            self._send_to(peer, progress, heartbeat=False, announce=False)

    def _drop_sender(self, progress: FollowerProgress) -> None:
        if progress.sender is not None:
            progress.sender.close()
            progress.sender = None


# -- commit announcer ------------------------------------------------------------------------------
# Sends the commit index to followers when no new entry carries it, so that they apply promptly.
#
# The announcement is delayed briefly, because another entry often follows and makes it
# unnecessary. While commits are frequent, it is delayed until they pause. An announcement would
# otherwise wake every follower a second time for most entries.

ANNOUNCE_AFTER_S = 0.002
ANNOUNCE_EVERY_S = 0.005
PAUSE_S = 0.02
RECENT_COMMITS = 16  # Commits are frequent if so many have come once per PAUSE_S on average.

DeferredCall = Callable[[], None]


def call_after_delay(work: DeferredCall, delay_s: float) -> None:
    """Run `work` after the delay, behind the callbacks that are ready by then."""
    loop = asyncio.get_running_loop()
    loop.call_later(delay_s, loop.call_soon, work)


class CommitAnnouncer(RaftComponent):
    """Sends the leader's commit index to followers after a short delay."""

    def __init__(
        self,
        dependencies: RaftDependencies,
        proposals: Proposals,
        replicator: Replicator,
        later: Callable[[DeferredCall, float], object],
    ) -> None:
        super().__init__(dependencies)
        self._proposals = proposals
        self._replicator = replicator
        self._later = later
        self._announced = dependencies.engine.commit_index
        self._announced_at = 0.0
        self._is_scheduled = False
        self._seen = self._announced  # The commit index at the last of `_recent_commits`.
        self._recent_commits = deque([-math.inf] * RECENT_COMMITS, maxlen=RECENT_COMMITS)

    def announce_if_advanced(self) -> None:
        """Schedule an announcement if the commit index has advanced. Called after each run."""
        commit = self._engine.commit_index
        if not self._engine.is_leader:
            self._announced = commit
            return
        recent = self._recent_commits
        if commit != self._seen:
            self._seen = commit
            recent.append(now())
        if commit > self._announced and not self._is_scheduled:
            self._is_scheduled = True
            if recent[-1] - recent[0] < RECENT_COMMITS * PAUSE_S and self._config.fast_paths:
                self._later(partial(self._announce_if_paused, commit), PAUSE_S)
            else:
                self._later(self._announce, ANNOUNCE_AFTER_S)

    def _announce_if_paused(self, commit: int) -> None:
        """Announce this commit index, unless a later entry has carried it."""
        if self._journal.last_index > commit:
            self._is_scheduled = False
            self._announced = commit
            self.announce_if_advanced()
        else:
            self._announce()

    def _announce(self) -> None:
        """Send the commit index. While later entries are pending, limit the rate, as they carry it
        too."""
        self._is_scheduled = False
        commit, now_s = self._engine.commit_index, now()
        if commit <= self._announced:
            return
        is_last = commit == self._journal.last_index and not self._proposals.queued
        if is_last or now_s - self._announced_at >= ANNOUNCE_EVERY_S:
            self._announced, self._announced_at = commit, now_s
            self._replicator.send(heartbeat=False, announce=True)
