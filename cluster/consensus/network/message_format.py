"""The messages that members exchange and the frames that carry them.

A frame is lengths and CRCs, a MessagePack head (one of the types below, nothing else is accepted)
and an opaque blob. The blob of an append is encoded once and shared by all followers. Nothing here
opens a socket.
"""

import struct
from collections.abc import Iterator
from typing import Annotated

import msgspec

from cluster.consensus.log.recovery import RaftEntry
from cluster.consensus.members.regions_and_generations import FailoverRecord
from cluster.utils.fast_zlib import crc32

PROTOCOL_VERSION = 2
FRAME = struct.Struct("<IIII")  # head length, blob length, crc of head, crc of blob
FRAME_HEAD_BYTES = FRAME.size
CRC_COVERED_FIELDS = struct.Struct(
    "<III"
)  # The fields of the frame header that the head's CRC covers.
FRAME_BYTES_MAX = 32 << 20
HEAD_BYTES_MAX = 64 << 10
NUMBER_MAX = 1 << 62  # far beyond any log, far below where files and formats overflow
Natural = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
ENTRY_HEAD = struct.Struct("<QI")  # term, length
BytesLike = bytes | memoryview  # Received bytes, possibly a view that avoids a copy.


class Hello(msgspec.Struct, tag=1, array_like=True, frozen=True):
    """Identifies a node. It is each side's first frame, and is resent when the incarnation id
    changes.

    A joining node sends an empty `cluster_id` to ask for the real one.
    """

    protocol: Natural
    cluster_id: bytes
    node_id: str
    folder_id: str
    boot_id: bytes
    meta: dict[str, str]
    # The incarnation id (see `incarnation.py`); None from an earlier release.
    incarnation: str | None = None
    # A dialling node sets these two, for `regions/emptied_node_fencing.py`.
    leads_generation: Natural = 0  # 0 unless the sender is the leader.
    is_left_out: bool = False  # A failover has left the dialled address out.
    has_leader: bool = False  # For `members/founding_guard.py`.
    member_folder: str = ""  # The data folder id of the sender's member at the dialled address.
    is_restored: bool = False  # The sender's data folder was filled by a restore or a split.


class Ping(msgspec.Struct, tag=2, array_like=True, frozen=True):
    """Keeps an idle connection known to be alive."""


class Append(msgspec.Struct, tag=3, array_like=True, frozen=True):
    """Raft's AppendEntries, for entries after (prev_index, prev_term). A heartbeat has none.

    In this and the following messages, `incarnation` is the incarnation id in the sender's log,
    committed or not (see `MemberList.log_incarnation`). It is None from an earlier release.
    """

    term: Natural
    seq: Natural
    commit_index: Natural
    prev_index: Natural
    prev_term: Natural
    count: Natural
    incarnation: str | None = None


class AppendReply(msgspec.Struct, tag=4, array_like=True, frozen=True):
    """The reply to `Append`. With `success`, the log matches and is durable up to `next_index - 1`.
    With `reset`, the leader should resend from `next_index`."""

    term: Natural
    seq: Natural
    next_index: Natural
    reset: bool
    success: bool


class RequestVote(msgspec.Struct, tag=5, array_like=True, frozen=True):
    term: Natural
    last_index: Natural
    last_term: Natural
    transfer: bool
    incarnation: str | None = None


class VoteReply(msgspec.Struct, tag=6, array_like=True, frozen=True):
    term: Natural


class PreVote(msgspec.Struct, tag=7, array_like=True, frozen=True):
    term: Natural  # the term the candidate would campaign in
    last_index: Natural
    last_term: Natural
    round: Natural
    incarnation: str | None = None


class PreVoteReply(msgspec.Struct, tag=8, array_like=True, frozen=True):
    term: Natural  # the voter's own term
    round: Natural
    granted: bool


class HigherTerm(msgspec.Struct, tag=9, array_like=True, frozen=True):
    """Tells a sender that its term is over (C3)."""

    term: Natural


class TimeoutNow(msgspec.Struct, tag=10, array_like=True, frozen=True):
    term: Natural


class SnapshotChunk(msgspec.Struct, tag=11, array_like=True, frozen=True):
    """A part of a snapshot file at `offset`. An empty chunk asks for the receiver's offset."""

    term: Natural
    seq: Natural
    index: Natural
    index_term: Natural
    size: Natural
    offset: Natural


class SnapshotReply(msgspec.Struct, tag=12, array_like=True, frozen=True):
    """Acknowledges all bytes of a snapshot file below `offset`."""

    term: Natural
    seq: Natural
    index: Natural
    offset: Natural


class NoSpace(msgspec.Struct, tag=30, array_like=True, frozen=True):
    """Tells the leader that the sender's disk is full and it stored nothing."""

    term: Natural


# The next three messages belong to `snapshots/turns.py`.


class TurnRequest(msgspec.Struct, tag=31, array_like=True, frozen=True):
    """Asks for the turn to take a snapshot. It is repeated until it is granted."""

    ticket: Natural


class TurnGrant(msgspec.Struct, tag=32, array_like=True, frozen=True):
    ticket: Natural


class SnapshotStatus(msgspec.Struct, tag=33, array_like=True, frozen=True):
    """Says whether the sender pauses for a snapshot, and whether it writes a scheduled backup."""

    is_paused: bool = False
    is_backing_up: bool = False


class HealthReport(msgspec.Struct, tag=34, array_like=True, frozen=True):
    """The results of the sender's health checks, by their names: see `members/member_health.py`."""

    failing: dict[str, str] = {}  # with the reasons
    suspect: tuple[str, ...] = ()  # They fail, are about to fail, or have failed lately.
    marginal: tuple[str, ...] = ()  # They pass narrowly at best.
    is_unsettled: bool = False  # The sender starts, stops, or pauses for a snapshot.
    # By member, why the sender cannot connect to its API, or "" if the API has answered.
    api_errors: dict[str, str] = {}
    disk_fill: float = 0.0  # 0 unless the disk is full.
    # Each increase asks the receiver to try the sender's API now.
    probe_requests: int = 0


class ScrubQuery(msgspec.Struct, tag=35, array_like=True, frozen=True):
    """Asks a member for a `ScrubReport`, or the leader for an empty log entry."""

    number: Natural
    wants_entry: bool = False


class ScrubReport(msgspec.Struct, tag=36, array_like=True, frozen=True):
    """Answers the `ScrubQuery` with the number `query`: see `members/scrub_reports.py`."""

    query: Natural
    term: Natural
    stored_index: Natural  # The last entry that is committed, and durable on the sender.
    clean_to: Natural  # The last erasure whose data has left the sender's disk.
    activity: str
    has_turn: bool
    requests_clean_to: Natural = 0  # The last erasure request that the sender has scrubbed for.
    clean_ms: Natural = 0  # When its last scrub ended, or 0.


class ReadPing(msgspec.Struct, tag=13, array_like=True, frozen=True):
    """A leader asks whether it still leads in `term`; `seq` names the round."""

    term: Natural
    seq: Natural


class ReadPong(msgspec.Struct, tag=14, array_like=True, frozen=True):
    """Confirms a `ReadPing`. Only a follower of that leader in that term sends it."""

    term: Natural
    seq: Natural


class ReadIndexRequest(msgspec.Struct, tag=15, array_like=True, frozen=True):
    """A follower asks its leader for an index to read at."""

    seq: Natural


class ReadIndexReply(msgspec.Struct, tag=16, array_like=True, frozen=True):
    """The read index, which covers everything committed before the `ReadIndexRequest`. An index of
    0 means that the sender is not the leader."""

    seq: Natural
    index: Natural


class RefusalFrame(msgspec.Struct, tag=20, array_like=True, frozen=True):
    """Last frame before a connection is closed on purpose; `reason` is a counter name."""

    reason: str


# The following messages cross generations, so none has a field named `term`: see
# `regions_and_generations.py`. They are sent only in a cluster with a `RegionLayout`, whose members
# all understand them.


class MemberStatusRequest(msgspec.Struct, tag=40, array_like=True, frozen=True):
    """Asks a member for its log position and its readiness for a failover (`MemberStatusReply`).
    With `lease_ms`, the leader also asks for the standby lease. `stamp_ms` is the sender's
    monotonic time.
    """

    stamp_ms: int
    own_term: Natural
    lease_ms: Natural


class MemberStatusReply(msgspec.Struct, tag=41, array_like=True, frozen=True):
    """A member's log position and readiness for a failover, in reply to a `MemberStatusRequest`.

    `generation` is that of its configuration, and `silent_ms` is the time since it heard a leader.
    While it `must_wait`, it votes for no failover. `successor` is the region that may fail over,
    according to its configuration.
    """

    survey: MemberStatusRequest
    grants: bool
    own_term: Natural
    generation: Natural
    last_term: Natural
    last_index: Natural
    commit_index: Natural
    silent_ms: int
    must_wait: bool
    obstacle: str
    successor: str = ""
    has_heard_leader: bool = True  # Otherwise `silent_ms` counts from the member's start.


class StartFailover(msgspec.Struct, tag=42, array_like=True, frozen=True):
    """Tells a member to start the failover election that makes the members of `region` the voters
    of a new generation. The operator `by` asked for that at the wall-clock time `at_ms`.
    """

    new_term: Natural
    region: str
    at_ms: Natural = 0
    by: str = ""


class FailoverVoteRequest(msgspec.Struct, tag=43, array_like=True, frozen=True):
    """Requests a vote in a failover election. The last of `foundings` is the proposed failover."""

    foundings: tuple[FailoverRecord, ...]


class FailoverVoteReply(msgspec.Struct, tag=44, array_like=True, frozen=True):
    voted_in: Natural


class FailoverNotice(msgspec.Struct, tag=45, array_like=True, frozen=True):
    """Announces the cluster's committed failovers, oldest first."""

    foundings: tuple[FailoverRecord, ...]


RaftMessage = (
    Hello
    | RefusalFrame
    | Ping
    | Append
    | AppendReply
    | RequestVote
    | VoteReply
    | PreVote
    | PreVoteReply
    | HigherTerm
    | TimeoutNow
    | SnapshotChunk
    | SnapshotReply
    | NoSpace
    | TurnRequest
    | TurnGrant
    | SnapshotStatus
    | HealthReport
    | ScrubQuery
    | ScrubReport
    | ReadPing
    | ReadPong
    | ReadIndexRequest
    | ReadIndexReply
    | MemberStatusRequest
    | MemberStatusReply
    | StartFailover
    | FailoverVoteRequest
    | FailoverVoteReply
    | FailoverNotice
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder[RaftMessage](RaftMessage).decode


class Blob(msgspec.Struct, frozen=True):
    """The binary payload of a frame, such as log entries, as a list of buffers with their CRC. It
    is encoded once and sent to several followers.
    """

    parts: tuple[bytes, ...]
    size: int
    crc: int

    @staticmethod
    def of(parts: tuple[bytes, ...]) -> Blob:
        crc = 0
        for part in parts:
            crc = crc32(part, crc)
        return Blob(parts, sum(map(len, parts)), crc)


EMPTY_BLOB = Blob((), 0, 0)


class FrameError(Exception):
    """The peer sent something that is not a frame; `reason` is a counter name."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


_latest: tuple[RaftMessage, int, bytes] = (Ping(), -1, b"")


def encode_frame(message: RaftMessage, blob: Blob = EMPTY_BLOB) -> bytes:
    """Encode a frame's header and message; the caller writes `blob.parts` after it. The last result
    is cached, so a message for several peers is encoded once."""
    global _latest
    last_message, blob_crc, frame = _latest
    if message is last_message and blob_crc == blob.crc:
        return frame
    head, blob_size, blob_crc = _encode(message), blob.size, blob.crc
    size = len(head)
    if size > HEAD_BYTES_MAX or size + blob_size > FRAME_BYTES_MAX:
        raise FrameError("oversize_out")
    crc = crc32(head, crc32(CRC_COVERED_FIELDS.pack(size, blob_size, blob_crc)))
    frame = FRAME.pack(size, blob_size, crc, blob_crc) + head
    _latest = message, blob_crc, frame
    return frame


class FrameDecoder:
    """Turns a byte stream into (message, blob) pairs; FrameError ends the stream."""

    def __init__(self, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._parts: list[bytes] = []  # The bytes of an incomplete frame.
        self._missing_bytes = 0  # How many more bytes that frame is known to need.
        self.bytes_max = bytes_max

    def feed(self, data: bytes) -> list[tuple[RaftMessage, BytesLike]]:
        return list(self.frames(data))

    def frames(self, data: bytes) -> Iterator[tuple[RaftMessage, BytesLike]]:
        """Yield frames lazily, because handling one may change `bytes_max` for the next."""
        if self._parts:
            self._parts.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data, self._parts = b"".join(self._parts), []
        offset, size, end = 0, len(data), 0
        try:
            while (start := offset + FRAME_HEAD_BYTES) <= size:
                head_size, blob_size, head_crc, blob_crc = FRAME.unpack_from(data, offset)
                if head_size > HEAD_BYTES_MAX or head_size + blob_size > self.bytes_max:
                    raise FrameError("oversize")
                blob_start = start + head_size
                end = blob_start + blob_size
                if size < end:
                    break
                head = data[start:blob_start]
                blob = memoryview(data)[blob_start:end] if blob_size else b""
                header_crc = crc32(CRC_COVERED_FIELDS.pack(head_size, blob_size, blob_crc))
                if crc32(head, header_crc) != head_crc or crc32(blob) != blob_crc:
                    raise FrameError("bad_crc")
                offset = end
                try:
                    message = _decode(head)
                except (msgspec.DecodeError, RecursionError) as error:
                    raise FrameError("bad_message") from error
                yield message, blob
        finally:
            if offset < size:
                self._parts = [data[offset:]]
                self._missing_bytes = max(end, offset + FRAME_HEAD_BYTES) - size

    @property
    def is_inside_frame(self) -> bool:
        """True while a frame is partly received, which shows that the sender is alive."""
        return bool(self._parts)


def encode_entries(entries: list[RaftEntry]) -> Blob:
    """Encode entries without copying commands. Indexes follow from the append's `prev_index`."""
    parts: list[bytes] = []
    for command, _, term in entries:
        parts.append(ENTRY_HEAD.pack(term, len(command)))
        parts.append(command)
    return Blob.of(tuple(parts))


def decode_entries(blob: BytesLike, count: int, first_index: int) -> list[RaftEntry]:
    """Decode an append's entries. Raises FrameError unless there are exactly `count`."""
    entries: list[RaftEntry] = []
    offset = 0
    for index in range(first_index, first_index + count):
        if offset + ENTRY_HEAD.size > len(blob):
            raise FrameError("bad_entries")
        term, size = ENTRY_HEAD.unpack_from(blob, offset)
        offset += ENTRY_HEAD.size
        if size < 1 or offset + size > len(blob):
            raise FrameError("bad_entries")
        entries.append((bytes(blob[offset : offset + size]), index, term))
        offset += size
    if offset != len(blob):
        raise FrameError("bad_entries")
    return entries
