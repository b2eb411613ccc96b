"""Checks from outside how a node uses its disk, memory, connections and time.

Most of these guards are backed up by another guard, so the global invariants would not notice a
missing one. These checks observe each guard's effect on disks, messages and clocks directly.
"""

from collections import deque
from dataclasses import dataclass, field
from pathlib import Path

from cluster.consensus import Role
from cluster.consensus.inspection_for_tests import RaftProbe, StateKey
from cluster.consensus.network.message_format import Append, RaftMessage, SnapshotChunk
from cluster.consensus.snapshots.file import SNAPSHOT_PATTERN, SnapshotFileError, validate_snapshot
lazy from chaos.sim.raft.node import Life
lazy from chaos.sim.raft.world import World

UNANSWERED_MAX = 128  # Unacknowledged appends to one follower.
TURN_MAX_S = 0.04  # One time slice of applying, plus the entry that overruns it.
FULL_GRACE_S = 0.5  # Entries accepted before the disk filled up may still be appended.


@dataclass
class Stream:
    """What one leader sends to one follower over one connection."""

    connection: int = 0
    term: int = 0
    snapshot: int = 0
    entries_end: int = 0
    unanswered: deque[int] = field(default_factory=deque)  # last index of each message


class Watched:
    """The last observed state of one node process."""

    def __init__(self) -> None:
        self.mark: StateKey | None = None
        self.first = 0
        self.full_since_s: float | None = None
        self.streams: dict[str, Stream] = {}


class ResourceChecks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._watched: dict[Life, Watched] = {}

    def _of(self, life: Life) -> Watched:
        known = self._watched.get(life)
        if known is None:
            self._watched = {one: it for one, it in self._watched.items() if not one.is_over}
            known = self._watched[life] = Watched()
        return known

    # Messages from a leader ----------------------------------------------------------------

    def on_sent(self, life: Life, peer: str, message: RaftMessage) -> None:
        if not isinstance(message, Append | SnapshotChunk) or life.probe is None:
            return
        assert life.host.end is not None
        streams = self._of(life).streams
        stream = streams.get(peer)
        connection = life.host.end.epoch(peer)
        if stream is None or (stream.connection, stream.term) != (connection, message.term):
            stream = streams[peer] = Stream(connection, message.term)
        acked = life.probe.match_index(peer)
        if isinstance(message, SnapshotChunk):
            self._check_transfer(life, peer, stream, message.index, acked)
        elif message.count:
            self._check_window(life, peer, stream, message, acked)

    def _check_transfer(
        self, life: Life, peer: str, stream: Stream, index: int, acked: int
    ) -> None:
        """C5: a snapshot transfer continues with its file, even if a newer snapshot is taken."""
        before, stream.snapshot = stream.snapshot, index
        if before and index != before and acked < before and not self._world.has_damage:
            self._world.fail(
                f"{life.id} sends snapshot {index} to {peer}, which was still getting {before}"
            )

    def _check_window(
        self, life: Life, peer: str, stream: Stream, message: Append, acked: int
    ) -> None:
        """Check flow control: a follower has at most `UNANSWERED_MAX` appends in flight."""
        if message.prev_index != stream.entries_end:
            stream.unanswered.clear()  # The leader rewinds, or continues after a snapshot.
        stream.entries_end = message.prev_index + message.count
        stream.unanswered.append(stream.entries_end)
        while stream.unanswered and stream.unanswered[0] <= acked:
            stream.unanswered.popleft()
        if len(stream.unanswered) > UNANSWERED_MAX:
            self._world.fail(f"{life.id} has {len(stream.unanswered)} messages in flight to {peer}")

    # Events inside a node ------------------------------------------------------------------

    def named(self, life: Life, path: Path) -> None:
        """A5: a snapshot file is complete and synced when it gets its final name."""
        match = SNAPSHOT_PATTERN.fullmatch(path.name)
        if match is None or life.host.end is None:
            return
        storage = life.node.storage
        if storage.unsynced_bytes(path):
            self._world.fail(f"{life.id} names {path.name} before it is on the disk")
        try:
            validate_snapshot(storage, path, life.host.end.cluster_id, int(match[1]), int(match[2]))
        except SnapshotFileError as error:
            self._world.fail(f"{life.id} names {path.name}, which is damaged: {error}")

    def turn_took(self, life: Life, seconds: float) -> None:
        """Check that applying entries blocks the loop for one time slice, not a whole backlog."""
        if seconds > TURN_MAX_S:
            self._world.fail(f"{life.id} did nothing but apply for {seconds:.3f} s")

    # Node state ----------------------------------------------------------------------------

    def look(self, life: Life) -> None:
        probe = life.probe
        if probe is None:
            return
        seen = self._of(life)
        before, seen.mark = seen.mark, probe.state_key()
        if seen.mark == before:
            return
        self._check_disk(life, probe, seen.mark)
        self._check_space(life, probe, seen, before)
        if probe.first_index != seen.first:
            if before is not None and probe.term_at(seen.first) is None:
                self._check_tail(life, probe, before)
            seen.first = probe.first_index

    def _check_disk(self, life: Life, probe: RaftProbe, mark: StateKey) -> None:
        """B1, ABA: the disk really holds everything that the node considers durable."""
        durable_log = life.host.durable_log
        if durable_log is None or (durable_log.damage and life.node.rot):
            return  # Other checks cover the consequences of injected corruption.
        if durable_log.damage:
            self._world.fail(f"{life.id} started on what is not durable: {durable_log.damage}")
        durable = probe.durable_index
        if durable > probe.first_index and durable_log.term_at(durable) != probe.term_at(durable):
            self._world.fail(
                f"{life.id} calls entry {durable} of term {probe.term_at(durable)} durable, its "
                f"disk ends at {durable_log.last} with term {durable_log.terms[-1]}"
            )
        if probe.vote_generation <= probe.durable_generation:
            claimed = (mark[0], mark[1] or "")
            if claimed != (durable_log.term, durable_log.vote):
                self._world.fail(
                    f"{life.id} calls term and vote {claimed} durable, its disk holds "
                    f"{(durable_log.term, durable_log.vote)}"
                )

    def _check_space(
        self, life: Life, probe: RaftProbe, seen: Watched, before: StateKey | None
    ) -> None:
        """B8: a node whose disk is full accepts no more entries."""
        disk = life.host.disk
        if disk is None or not disk.is_full:
            seen.full_since_s = None
            return
        now_s = self._world.loop.time()
        since_s = seen.full_since_s = now_s if seen.full_since_s is None else seen.full_since_s
        if before is None or seen.mark is None:
            return
        grown = seen.mark[5] > before[5]
        if seen.mark[2] is Role.LEADER is not before[2]:
            return  # It campaigned before its disk filled up, and will hand over next.
        if grown and now_s - since_s > FULL_GRACE_S and len(probe.voters) > 1:
            self._world.fail(
                f"{life.id} takes entry {probe.last_index}, its disk is full since {since_s:.3f} s"
            )

    def _check_tail(self, life: Life, probe: RaftProbe, before: StateKey) -> None:
        """C5: compaction keeps some entries before the snapshot, for slightly lagging followers."""
        config = life.node.config
        newest = life.consensus.status().get("snapshot_index", 0)
        first = probe.first_index
        if not isinstance(newest, int) or newest > before[4]:
            return  # A received snapshot replaced the log.
        kept = range(first + 1, newest + 1)
        if len(kept) >= config.trailing_entries:
            return
        if sum(len(probe.entry_at(index)[0]) for index in kept) < config.trailing_bytes:
            self._world.fail(f"{life.id} keeps {len(kept)} entries behind snapshot {newest}")
