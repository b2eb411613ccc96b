"""The public types of the consensus package: state machine protocols, configuration and errors.

This module depends on neither jobs nor pysyncobj.
"""

import enum
import logging
import os
import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, runtime_checkable

MIB = 1 << 20
# Prefixes of the reason text of a refused proposal. Callers match on them.
DISK_FULL = "disk full"
BUSY = "too much is waiting"

logger = logging.getLogger("quorate.consensus")


class ReplicatedMachine(Protocol):
    """The deterministic state that every node keeps; entries reach it in log order."""

    def apply(self, entry: bytes, index: int) -> object:
        """Apply an entry. This must never raise. The result goes to the proposer's callback."""

    def snapshot(self) -> Iterator[bytes]:
        """Yields the encoded state in chunks of any size; runs in a forked child."""

    def restore(self, chunks: Iterator[bytes]) -> None:
        """Replaces the whole state; raises ValueError on malformed content."""

    async def before_truncate(self, index: int) -> None:
        """Prepare for a finished snapshot to replace the log entries up to `index`. The replacement
        waits for this method."""


@runtime_checkable
class AppliesIncrementally(Protocol):
    """A state machine that can yield to the event loop while it applies a large entry."""

    def apply_in_steps(self, entry: bytes, index: int) -> Generator[None, None, object]:
        """Apply an entry like `apply`. At each yield, the entry is only partly applied."""


@runtime_checkable
class BatchesProposals(Protocol):
    """A state machine that holds its next proposal back while an entry is being committed."""

    def on_all_committed(self) -> None:
        """Called on the leader between the commit of its last entry and applying that entry. What
        it proposes now is replicated while the entry is applied."""


@runtime_checkable
class DefersProposals(Protocol):
    """A state machine that may hold proposals back although no entry is being committed."""

    def before_transfer(self) -> None:
        """Called on the leader just before it pauses proposals to transfer its leadership."""


# Installs a loaded state, and returns a function that frees the old state in a thread.
InstallState = Callable[[], Callable[[], None]]


@runtime_checkable
class LoadsInBackground(Protocol):
    """A state machine that can load a snapshot in a thread, without blocking the event loop."""

    def load(self, chunks: Iterator[bytes]) -> InstallState:
        """Load a snapshot, in any thread, and return a function that installs it on the event loop.
        Raises ValueError on malformed content."""


@runtime_checkable
class SpillsToDisk(Protocol):
    """A machine that can keep a part of its state on disk."""

    def has_state_on_disk(self) -> bool:
        """Return whether state has spilled to disk, in which case old log entries spill too."""


@runtime_checkable
class EstimatesSnapshot(Protocol):
    """A machine that knows how much disk space consensus must keep free for its next snapshot."""

    next_snapshot_bytes: int  # 0: unknown


@runtime_checkable
class WatchesFork(Protocol):
    """A machine that must know while the child process of a snapshot shares its memory."""

    async def prepare_fork(self) -> None:
        """Returns when the child may start."""

    async def watch_fork(self) -> None:
        """Runs until the child has ended. If it raises SnapshotError, the child is killed."""


@runtime_checkable
class GuardsInterimSnapshots(Protocol):
    """A machine that keeps interim snapshots, which are optional, from harming other work."""

    def allows_interim_snapshot(self) -> bool: ...

    def is_memory_short(self) -> bool:
        """Return whether an interim snapshot in progress must be abandoned."""

    async def until_archived(self) -> None:
        """Returns when no backup depends on a replay of the entries that are applied by now."""


@runtime_checkable
class DerivesFromLog(Protocol):
    """A machine whose node derives data from the log, which a shorter replay must not lose."""

    def interim_snapshot(self) -> Iterator[bytes]:
        """Like `snapshot`, but with the derived data."""

    def load_interim(self, chunks: Iterator[bytes], index: int) -> InstallState:
        """Like `load`. Also raises ValueError if the entries up to `index` must be replayed."""

    def lasting_data(self) -> bytes:
        """Return the derived data to keep beside a regular snapshot, or b"" if there is none."""

    def restore_lasting_data(self, data: bytes) -> None:
        """Called at a start, after that snapshot is loaded. Raises ValueError."""


class PauseRisk(enum.IntEnum):
    """Whether a node has to stop applying entries during its running or next snapshot."""

    NONE = 0
    POSSIBLE = 1
    LIKELY = 2
    PAUSED = 3


@runtime_checkable
class PausesForSnapshots(Protocol):
    """A machine that may call `pause_applying` while a snapshot is written."""

    def pause_risk(self) -> PauseRisk: ...


@runtime_checkable
class DetectsDivergence(Protocol):
    """A state machine that can learn that its state is wrong. It then sends no snapshots."""

    has_diverged: bool


@runtime_checkable
class KnowsRegions(Protocol):
    """A state machine that tells consensus which nodes only copy the log."""

    def guests(self) -> tuple[str, ...]:
        """Return the nodes that join as learners only in order to start another cluster."""


class Role(enum.Enum):
    """The part a node plays in the current term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class ProposalOutcome(enum.Enum):
    """How a proposal ended; every proposal ends in exactly one of them."""

    APPLIED = "applied"
    REFUSED = "refused"  # definitely not in the log: safe to try again
    UNKNOWN = "unknown"  # may or may not commit: only an idempotent retry is safe


ProposalCallback = Callable[[ProposalOutcome, object], None]
RoleCallback = Callable[[Role, int, "str | None"], None]
ReadCallback = Callable[["int | ReadError"], None]


class ConsensusError(Exception):
    """The base class of this package's errors."""


class ConsensusStartError(ConsensusError):
    """The node must not start; the message names the file or port and the fix."""


class TransferError(ConsensusError):
    """A leadership transfer failed; the message says why."""


class ReadFailure(enum.Enum):
    """The reason that a linearizable read failed. Retrying is always safe."""

    NO_LEADER = "no leader was known in time"
    NO_QUORUM = "no majority confirmed the leader in time"
    NO_ANSWER = "the leader did not answer in time"
    BEHIND = "this node did not catch up in time"
    OVERLOADED = "too many reads are waiting"
    STOPPED = "this node is stopping"
    DIVERGED = "the state of this node differs from that of a majority"


class ReadError(ConsensusError):
    """A linearizable read was not possible; `reason` says what was missing."""

    def __init__(self, reason: ReadFailure) -> None:
        super().__init__(reason.value)
        self.reason = reason


class SnapshotError(ConsensusError):
    """A snapshot could not be taken; the log keeps growing until the next one succeeds."""


class MembershipError(ConsensusError):
    """A membership change failed. The membership is unchanged, unless `code` is "unknown".

    `code` is one of not_leader, is_leader, change_pending, already_member, not_a_member,
    last_voter, too_many, no_majority, unsafe, refused, unknown.
    """

    def __init__(self, code: str, message: str, *, is_brief: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.is_transient = is_brief  # The condition is transient, so a retry is worthwhile.


class FatalError(ConsensusError):
    """An invariant was violated or the disk failed, so continuing could lose acknowledged work."""


class LogDivergedError(FatalError):
    """This node's committed log has diverged from the leader's, so one of them has lost data."""


LAST_WORDS_S = 1.0


def exit_process(reason: str) -> None:
    """Report the reason once and end the process with code 70, without cleanup. This is the default
    handler of fatal errors.

    A failed fsync must never be retried (the kernel may have dropped the pages), so there is
    nothing useful left to do here: https://wiki.postgresql.org/wiki/Fsync_Errors
    """
    try:
        # Logging blocks for good if nobody reads the node's output.
        arguments = ("fatal: %s; stopping this node", reason)
        reporter = threading.Thread(target=logger.critical, args=arguments, daemon=True)
        reporter.start()
        reporter.join(LAST_WORDS_S)
    finally:
        os._exit(70)


@dataclass(frozen=True)
class TlsFiles:
    """The paths of the PEM files for mutual TLS: the CA, this node's certificate and its key."""

    ca: Path
    cert: Path
    key: Path


class DiskAccount(Protocol):
    """The node's account of its volume. Any thread may use it."""

    @property
    def kept_log_bytes(self) -> int:
        """The size that the archive of the log may have."""

    def free_bytes(self) -> int:
        """Return how much can be written now. Raises OSError."""

    def make_room_for_snapshot(self, size: int) -> None:
        """Have finished work give up its space, because a snapshot of this size did not fit."""


@dataclass(frozen=True)
class ConsensusConfig:
    """The configuration of one Raft node. Times are in milliseconds and sizes in bytes, unless a
    field's name says otherwise."""

    node_id: str
    listen: str
    peers: tuple[str, ...]  # The other initial members; with `join`, any existing members.
    data_dir: Path
    cluster_secret: str | None = None
    accepted_secret: str | None = field(default=None, kw_only=True)  # while the secret changes
    tls: TlsFiles | None = None
    meta: dict[str, str] = field(default_factory=dict)
    # Decides by a peer's `meta` whether its release is too old to connect.
    is_too_old: Callable[[Mapping[str, str]], bool] = field(
        default=lambda meta: False, kw_only=True
    )
    join: bool = False  # an empty node that waits to be added to a running cluster
    fsync: bool = True
    fast_paths: bool = True  # If False, every message causes a full run.
    heartbeat_ms: int = 50
    election_min_ms: int = 300
    election_max_ms: int = 600
    leader_fallback_ms: int = (
        800  # A leader steps down after this long without a majority (at least election_max_ms).
    )
    disk_stall_ms: int = (
        3000  # A leader steps down if its disk hangs for this long and the others' disks work.
    )
    # Campaign within this time after the connection to the leader closes.
    disconnect_hint_ms: int = 50
    proposal_timeout_ms: int = 10_000
    entry_bytes_max: int = 16 * MIB
    uncommitted_entries_max: int = 20_000
    uncommitted_bytes_max: int = 128 * MIB
    append_entries_max: int = 1024  # The most entries in one message to a follower.
    reads_max: int = 10_000  # The most linearizable reads that may wait on this node.
    segment_bytes: int = 16 * MIB
    snapshot_journal_bytes: int = 64 * MIB
    log_memory_bytes: int = 0  # A snapshot is also due when new entries take this much memory.
    # An interim snapshot is due when the entries since the last snapshot took this long to apply.
    replay_s: float | None = None
    staggers_snapshots: bool = False
    snapshot_chunk_bytes: int = 512 * 1024
    trailing_entries: int = 10_000
    trailing_bytes: int = 32 * MIB
    past_bytes: int = 0  # How much old log and snapshots to archive for log replay.
    past_age_s: float = 0.0
    disk_account: DiskAccount | None = None  # None if nothing else shares the data folder.
    disabled_guards: frozenset[str] = frozenset()  # names from guards.GUARDS; only for tests
    on_fatal: Callable[[str], None] = exit_process


@dataclass(frozen=True)
class PeerStatus:
    """One other member as this node sees it; `match_index` is 0 unless this node leads."""

    id: str
    connected: bool
    meta: dict[str, str]
    match_index: int
    last_contact_ms: float | None
    standing: str = "voter"  # or joining, or learner
    disk_full: bool = False  # The peer reports a full disk; only the leader knows this.
    refusal: str = ""  # Why the last connection to the peer was refused, for a message.
    # The peer was too old to connect when it was last dialed, or has not been dialed yet.
    may_be_too_old: bool = False
