"""Reads the journal at start-up, and distinguishes a torn final write from corruption.

Only a torn tail may be discarded. Damage that is followed by an intact batch, or that the
durability mark covers, has lost durable data, so the node refuses to start (protocol-aware
recovery, FAST'18). Reading changes nothing. The caller truncates the tail with `truncate_and_sync`,
after all other checks pass."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cluster.consensus.public_types import ConsensusStartError
from cluster.consensus.pysyncobj_safety_guards import ALL_ON, SafetyGuards

from . import binary_format
from .durable_position_file import COMMIT_MAGIC, read_durable_mark
from .file_system_interface import FileSystem, OpenMode

SEGMENT_SUFFIX = ".seg"
SEGMENT_PATTERN = re.compile(r"\d{16}\.seg")
SPARE_SEGMENT = "spare.tmp"  # The preallocated file that becomes the next segment.
RECOVERY_ADVICE = (
    "restore the file from a backup; or remove this node from the cluster, move its data folder "
    "away, start it empty with --join and add it again"
)

RaftEntry = tuple[bytes, int, int]  # (command, index, term): the library's own shape


@dataclass
class Segment:
    """One journal file. `base_index` is the log's last index when the file was created."""

    path: Path
    sequence: int
    base_index: int
    size: int  # up to the end of the last batch; reserved zeros may follow


@dataclass
class RecoveredLog:
    """The log, term and vote read from the journal. The base is the position before the first
    entry."""

    base_index: int = 1
    base_term: int = 0
    entries: list[RaftEntry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    segments: list[Segment] = field(default_factory=list)
    commit_index: int = 0  # The recorded commit index.
    next_batch: int = 1
    next_segment: int = 1
    torn_tail: tuple[Path, int] | None = None  # The file and offset at which a torn tail starts.

    @property
    def last_index(self) -> int:
        return self.entries[-1][1] if self.entries else self.base_index

    @property
    def last_term(self) -> int:
        return self.entries[-1][2] if self.entries else self.base_term

    @property
    def is_pristine(self) -> bool:
        """True if the journal has no entry, term or vote."""
        return (self.base_index, self.last_index, self.term, self.vote) == (1, 1, 0, None)


def corruption_error(path: Path, offset: int, reason: str) -> ConsensusStartError:
    return ConsensusStartError(
        f"journal {path} is corrupt at byte {offset}: {reason}; {RECOVERY_ADVICE}"
    )


def read_journal(
    storage: FileSystem,
    folder: Path,
    cluster: bytes,
    guards: SafetyGuards = ALL_ON,
    after_segment: Callable[[RecoveredLog], None] | None = None,
) -> RecoveredLog:
    """Reads every segment in order; ConsensusStartError on anything but a torn tail.
    `after_segment` may move the commands that were read so far out of memory."""
    recovered = RecoveredLog()
    checked = guards.on("b7_checksums")
    paths = [
        folder / name for name in storage.list_names(folder) if SEGMENT_PATTERN.fullmatch(name)
    ]
    for path in paths:
        data, is_last = storage.read(path), path == paths[-1]
        read_segment(recovered, path, data, cluster, is_last=is_last, checked=checked)
        if after_segment is not None:
            after_segment(recovered)
    durable_batch = read_durable_mark(storage, folder)
    if durable_batch >= recovered.next_batch:
        path, offset = recovered.torn_tail or (paths[-1] if paths else folder, 0)
        raise corruption_error(
            path,
            offset,
            f"the journal's batch {recovered.next_batch} is missing, although it had been written "
            "to disk",
        )
    recovered.commit_index = min(
        read_durable_mark(storage, folder, COMMIT_MAGIC), recovered.last_index
    )
    if recovered.term < recovered.last_term:
        raise corruption_error(
            paths[-1], 0, "the stored Raft term is older than the term of the last log entry"
        )
    return recovered


def truncate_and_sync(
    storage: FileSystem, folder: Path, recovered: RecoveredLog, guards: SafetyGuards = ALL_ON
) -> None:
    """Removes a torn tail and makes what was read durable.

    After a killed process the last batches may sit in the page cache only; a node that counts them
    as durable must first see to it that they are.
    """
    storage.remove(folder / SPARE_SEGMENT)
    if recovered.segments:
        last = recovered.segments[-1]
        descriptor = storage.open(last.path, OpenMode.UPDATE)
        try:
            storage.truncate(descriptor, last.size)
            if guards.on("b1_settle"):
                storage.sync(descriptor)
        finally:
            storage.close(descriptor)
    storage.sync_folder(folder)


def read_segment(
    recovered: RecoveredLog,
    path: Path,
    data: bytes,
    cluster: bytes,
    *,
    is_last: bool,
    checked: bool,
) -> None:
    """Replay one segment file into `recovered`. Raises ConsensusStartError."""
    header = binary_format.SegmentHeader.decode(data)
    if header is None:  # the file gets its name after its header and first batch are durable
        raise corruption_error(path, 0, "the header of the journal segment is damaged")
    if header.cluster != cluster:
        raise corruption_error(path, 0, "the journal segment belongs to another cluster")
    if header.sequence != int(path.stem.partition("-")[0]):
        raise corruption_error(
            path, 0, f"the file is journal segment {header.sequence} under another name"
        )
    if recovered.segments and header.sequence != recovered.next_segment:
        raise corruption_error(
            path, 0, f"the preceding journal segment {recovered.next_segment} is missing"
        )
    segment = Segment(path, header.sequence, recovered.last_index, 0)
    offset = segment.size = _read_batches(recovered, segment, data, header.nonce, checked=checked)
    if binary_format.any_batch_after(data, offset, header.nonce) is not None:
        raise corruption_error(path, offset, "damaged data is followed by intact data")
    if offset == binary_format.SEGMENT_HEADER.size:
        raise corruption_error(path, offset, "the first batch of the journal segment is damaged")
    # Unreadable bytes at the end may have been a batch. The next segment's first batch number
    # detects that, and for the last segment the durability mark does.
    if is_last and offset < len(data):
        recovered.torn_tail = (path, offset)
    recovered.segments.append(segment)
    recovered.next_segment = header.sequence + 1


def _read_batches(
    recovered: RecoveredLog, segment: Segment, data: bytes, nonce: bytes, *, checked: bool
) -> int:
    view = memoryview(data)
    offset = binary_format.SEGMENT_HEADER.size
    is_first = True
    while (batch := binary_format.batch_at(view, offset, nonce, checked=checked)) is not None:
        sequence, body = batch
        if (recovered.segments or not is_first) and sequence != recovered.next_batch:
            raise corruption_error(
                segment.path, offset, f"the journal's batch {recovered.next_batch} is missing"
            )
        try:
            for kind, a, b, payload in binary_format.records_in(body):
                if is_first and kind == binary_format.BASE:
                    _begin_segment(recovered, segment, a, b)
                else:
                    _replay(recovered, kind, a, b, payload)
        except ValueError as error:
            raise corruption_error(segment.path, offset, str(error)) from error
        recovered.next_batch = sequence + 1
        is_first = False
        offset += binary_format.BATCH_HEADER.size + len(body)
    return offset


def _replay(recovered: RecoveredLog, kind: int, a: int, b: int, payload: bytes) -> None:
    if kind == binary_format.ENTRY:
        if a != recovered.last_index + 1 or b < recovered.last_term:
            raise ValueError(
                f"the journal's entry {a} of term {b} does not follow entry {recovered.last_index} "
                f"of term {recovered.last_term} (the index must rise by one, and the term must "
                "not decrease)"
            )
        recovered.entries.append((payload, a, b))
    elif kind == binary_format.HARD_STATE:
        if a < recovered.term:
            raise ValueError(f"the Raft term goes back from {recovered.term} to {a}")
        recovered.term, recovered.vote = a, (payload.decode() if b else None)
    elif kind == binary_format.TRUNCATE:
        _truncate(recovered, a, b)
    elif kind == binary_format.RESET:
        recovered.entries.clear()
        recovered.base_index, recovered.base_term = a, b
    else:
        raise ValueError(f"the journal has a record of unknown kind {kind}")


def _truncate(recovered: RecoveredLog, first: int, term_before: int) -> None:
    if (
        first <= recovered.base_index
    ):  # older segments were deleted: the log now ends before its base
        recovered.entries.clear()
        recovered.base_index, recovered.base_term = first - 1, term_before
        return
    del recovered.entries[first - recovered.base_index - 1 :]
    if recovered.last_index != first - 1 or recovered.last_term != term_before:
        raise ValueError(
            f"the journal is corrupt: it records a truncation of the Raft log at entry {first}, "
            "which does not fit the entries before it"
        )


def _begin_segment(recovered: RecoveredLog, segment: Segment, index: int, term: int) -> None:
    if not recovered.segments:
        recovered.base_index, recovered.base_term = index, term
    elif (index, term) != (recovered.last_index, recovered.last_term):
        raise ValueError(
            f"the journal segment begins after entry {index} of term {term}, but the log ends at "
            f"{recovered.last_index} of term {recovered.last_term}"
        )
    segment.base_index = index
