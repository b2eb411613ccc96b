"""The list of safety guards around pysyncobj, and the pure functions that decide some of them.

Most guards fix a verified defect of pysyncobj 0.3.17. Each has a name by which a test can disable
it, to prove that the tests detect the defect. No setting exposes these names; only a test or
simulation that builds its own `ConsensusConfig` can use them.

The comments in `GUARDS` number the defects and say what each causes without its guard. A defect
marked "Closed" needs no guard, because the faulty code is not used.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

import msgspec

from .members.member_list import CONFIG_PREFIX, config_of

if TYPE_CHECKING:
    from .log.recovery import RaftEntry
    from .network.message_format import Append

GUARDS = {
    # Safety
    #
    # A1: a snapshot chunk commits entries that were never compared with the leader's.
    "a1_chunk_commit": "a snapshot chunk never moves the commit index",
    # A2: every append truncates the follower's log, so committed entries are lost with the leader.
    "a2_keep_matching": "an append cuts the log only at a conflict, never below the commit index",
    # A3: an acknowledgement makes the leader resend entries that are already in flight.
    "a3_no_rewind": "an ack never moves nextIndex back; a stale reset is ignored",
    # A4: a late acknowledgement counts for another entry at the same index.
    "a4_ack_term": "an ack of another term is dropped",
    # A5: a snapshot that failed to install is acknowledged, and an old one replaces a newer state.
    "a5_snapshot_age": "a snapshot at or below the commit index is never installed",
    "a5_verify_first": "a received snapshot is read back before it gets its name",
    "a5_keep_suffix": "an install keeps a log that already holds the snapshot's last entry",
    "a5_ack_index": "an install acknowledges the snapshot's index, not the log's end",
    # A6: votes are counted per message, even from non-members, which can elect two leaders.
    "a6_vote_once": "a voter counts once per term",
    "a6_members_only": "only the votes of voting members count",
    # A7: concurrent membership changes let two disjoint majorities acknowledge writes.
    "a7_one_change": "no change of members before the last one is committed",
    "a7_own_term": "no change of members before an entry of the leader's term is committed",
    "a7_catch_up": "a new member votes only when it has caught up",
    "a7_folder": "a member that comes back with another data folder is refused",
    # A8: after a restart the commit index may lie beyond the log. Closed: a commit index is noted
    # only up to what is durable here.
    # A9: the leader counts itself before its disk has the entry.
    "a9_own_disk": "the leader counts only with what its own disk holds, as all others do",
    # Our code computes the commit index, because the library ignores disk writes (A9).
    "own_term_commit": "a leader commits nothing by counting but an entry of its own term",
    # A10: reads are local, so a partitioned leader serves stale state for 30 s.
    "a10_read_index": "a linearizable read waits until a majority has confirmed the leader",
    # A11: an exception makes entries be applied again, differently on each node.
    "a11_callbacks_outside": "callbacks of proposals are called between two steps of the engine",
    # Disk
    # B1: no fsync anywhere: a power loss takes everything.
    "b1_fsync": "what is called durable was synced",
    "b1_settle": "what a restart finds in the journal is synced before it counts",
    # B2: compaction rewrites the journal in place: a kill in the middle loses entries. Closed:
    # whole files are removed.
    # B3: a crash between snapshot and compaction clears the journal.
    "b3_align": "a log that its snapshot outran is aligned when the node starts",
    # B4: without a snapshot file the first compaction drops the log. Closed: the log goes only
    # behind a verified snapshot.
    # B5: a damaged snapshot is ignored: the node votes and leads with an empty state.
    "b5_refuse_damage": "a node whose snapshots are damaged or missing does not start",
    # B6: an unreadable meta file means no vote: the node votes twice.
    "b6_hard_state": "term and vote are journaled, in one stream with the entries",
    # B7: without checksums, stale records from an earlier use of the file are read again.
    "b7_checksums": "a batch is read only if its checksum fits",
    # B8: a full disk kills the process.
    "b8_full_disk": "a node whose disk is full takes no entries and does not lead",
    # B9: the journal breaks at 4 GiB. Closed: no offset is stored.
    # B10: a journal in memory forgets votes and commits at a restart. Closed: there is no other
    # journal than the one on disk.
    # B11: an exception in the forked child makes a second copy of the node. Closed: the child
    # always ends in os._exit.
    # B12: large entries are split by the wrong length. Closed: entries are limited below that size.
    # B13: chunks of a snapshot have no place or checksum: a lost one leaves a hole.
    "b13_chunk_place": "a chunk of a snapshot is taken only where the file ends",
    # Availability
    # C1: one command that raises halts the cluster for ever.
    "c1_total_apply": "an entry that makes the machine raise does not stop the log",
    # C2: a node that returns from a partition deposes a healthy leader.
    "c2_prevote": "no campaign before a majority would grant it",
    "c2_stickiness": "no vote against a leader that was heard lately",
    "c2_check_quorum": "a leader that hears no majority steps down",
    "c2_rearm": "a deposed leader waits a full timeout before it campaigns",
    # C3: rejections are silent: an old leader goes on, and a node with a higher term and a shorter
    # log is locked out.
    "c3_higher_term": "a sender of an old term is told so",
    "c3_adopt_term": "a higher term in the answer to a pre-vote is adopted",
    # C4: a leader steps down while a follower that it needs receives a snapshot.
    "c4_install_alive": "a follower that installs a snapshot counts as alive",
    # C5: each compaction restarts a transfer, and followers get whole snapshots for two entries.
    "c5_keep_transfer": "a transfer goes on with its file when a newer snapshot is taken",
    "c5_trailing_log": "entries behind a snapshot are kept for followers that lag a little",
    # C6: some callbacks of proposals are never called.
    "c6_deadline": "a proposal that waits too long ends, as refused or as unknown",
    # C7: conflicts are solved one entry per round trip.
    "c7_whole_term": "a conflict is resolved term by term, not entry by entry",
    # C8: the log of a partitioned leader grows without bound.
    "c8_bounds": "the uncommitted log of a leader is bounded",
    # C9: an acknowledgement of a removed node raises in the transport. Closed: unknown senders are
    # ignored.
    # C10: an observer that raises leaves a leader without its first entry. Closed: the library is
    # given no callback.
    # C11: a transfer fails unless the target is level at that instant.
    "c11_transfer_waits": "a transfer stops the intake and waits for the target's log",
    # C12: running out of file descriptors closes the listener for ever; a slow name server stops
    # the node. Closed: own listener and resolver.
    # Security
    # D1: any TCP connection may send a pickle: remote code execution. Closed: typed messages,
    # nothing parsed before the handshake, no pickle on any path.
    # D2: a stranger can claim a member's address and take over its connection. Closed: both sides
    # prove the shared secret, or have certificates bound to their node.
    # D3: no limit for frames or silent connections. Closed: lengths are checked before memory is
    # taken, and strangers wait in a bounded room.
    # D4: after a claimed term of 2^62 nobody can be elected. Closed: numbers have a range, and
    # raft_protocol.py drops what contradicts itself.
    # What the library lacks
    "aba_durable": "a write of a removed entry does not make its successor durable",
    "persist_then_speak": "votes and acks are sent only after the state behind them is on disk",
    "outbox_epoch": "a held reply is sent only on the connection that it was queued for",
    "old_connection": "messages from an old connection are dropped once a newer one is up",
    "ready_after_noop": "a leader is ready once an entry of its own term is applied",
    "apply_slice": "a long backlog is applied in slices, with heartbeats between them",
    "flow_window": "what is in flight to one follower is bounded",
    "disk_stall": "a leader whose disk hangs steps down if a majority has working disks",
    "disconnect_hint": "a closed connection to the leader starts an election early",
}


class SafetyGuards:
    """The set of enabled guards. Outside of tests, all guards are enabled."""

    def __init__(self, disabled: Collection[str] = ()) -> None:
        unknown = set(disabled) - set(GUARDS)
        if unknown:
            raise ValueError(
                "cannot switch off these Raft safety checks, because they are unknown guards: "
                f"{sorted(unknown)}"
            )
        self._disabled = frozenset(disabled)

    def on(self, name: str) -> bool:
        return name not in self._disabled


ALL_ON = SafetyGuards()


class LogView(Protocol):
    """The read-only view of a log that `plan_append` needs."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...
    def holds(self, entry: RaftEntry) -> bool: ...


class AppendPlan(msgspec.Struct, frozen=True):
    """How a follower handles one append: the entries to pass to the engine, and the reply.

    `matched` is the highest index known to match the leader's log. `reset_to` rejects the append
    and asks the leader to resend from that index. `fatal` describes a conflict with a committed
    entry.
    """

    prev_index: int
    prev_term: int
    entries: list[RaftEntry]
    matched: int = 0
    reset_to: int | None = None
    fatal: str | None = None


def plan_append(
    log: LogView,
    commit: int,
    message: Append,
    entries: list[RaftEntry],
    *,
    agreed: int = 0,
    whole_terms: bool = True,
) -> AppendPlan:
    """Decide how a follower handles an append: skip matching entries, truncate only at a conflict,
    and on a mismatch ask the leader to back up a whole term (A2, C7).

    The hint stays above `agreed`, the index already matched with this leader. Nothing below it can
    differ, and a lower hint would look like a withdrawn acknowledgement.

    This follows etcd's `findConflict` and `maybeAppend`. A conflict at or below the commit index
    means that committed entries differ, which must never be repaired silently.
    """
    end = (log.last_index, log.last_term)
    prev = message.prev_index
    if (prev, message.prev_term) == end:  # The entries continue the log, so nothing can conflict.
        return AppendPlan(*end, entries, prev + len(entries))
    if prev > log.last_index:
        return AppendPlan(*end, [], reset_to=log.last_index + 1)
    local_term = log.term_at(prev)
    if local_term is not None and local_term != message.prev_term:
        if prev <= commit:
            return AppendPlan(*end, [], fatal=f"the leader differs at committed entry {prev}")
        reset_to = first_of_term(log, prev, max(commit, agreed)) if whole_terms else prev
        return AppendPlan(*end, [], reset_to=reset_to)
    matched = max(prev + len(entries), log.first_index)
    for position, entry in enumerate(entries):
        index = entry[1]
        if index < log.first_index or log.holds(entry):
            continue
        if log.term_at(index) is not None and index <= commit:
            return AppendPlan(*end, [], fatal=f"the leader differs at committed entry {index}")
        previous_term = log.term_at(index - 1)
        return AppendPlan(index - 1, previous_term or 0, entries[position:], matched)
    return AppendPlan(*end, [], matched)


def first_of_term(log: LogView, index: int, commit: int) -> int:
    """Return the first index above `commit` of the term at `index`, so that a conflict costs one
    round trip per term instead of one per entry (Raft 5.3)."""
    term = log.term_at(index)
    while index - 1 > commit and log.term_at(index - 1) == term:
        index -= 1
    return index


def entries_are_valid(message: Append, entries: list[RaftEntry]) -> bool:
    """Check that terms never decrease or exceed the sender's, and that configurations decode."""
    previous_term = message.prev_term
    for command, _, term in entries:
        if term < previous_term or term > message.term:
            return False
        previous_term = term
        if command[:1] != CONFIG_PREFIX:
            continue
        try:
            config_of(command)
        except ValueError:
            return False
    return True


def log_is_up_to_date(last_term: int, last_index: int, own_term: int, own_index: int) -> bool:
    """Return whether the candidate's log is at least as complete as the voter's (Raft 5.4.1)."""
    return (last_term, last_index) >= (own_term, own_index)


def majority(members: int) -> int:
    return members // 2 + 1
