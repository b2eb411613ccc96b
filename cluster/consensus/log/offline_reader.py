"""Reads the log and snapshots in a data folder from outside the node.

The node may be running. Nothing is modified, and an incomplete final write is ignored.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cluster.consensus.members.data_folder_identity import decode_identity
from cluster.consensus.public_types import ConsensusStartError
from cluster.consensus.replication.applier import COMMAND_PREFIX
from cluster.consensus.snapshots.file import SnapshotFile, read_snapshot_copy
from cluster.consensus.snapshots.store import SnapshotStore
from quorate.system.self_cleaning_temp_folders import LockedTempFolder

from . import binary_format
from .compacted_log_archive import (
    ARCHIVE_FOLDER,
    FIRST_INDEX,
    ArchiveContents,
    ArchivedSegment,
    list_archive,
)
from .data_folder_lock_and_checks import IDENTITY_FILE, JOURNAL_FOLDER, SNAPSHOT_FOLDER
from .file_system_interface import OS_FILES
from .recovery import SEGMENT_PATTERN, RaftEntry, RecoveredLog, read_journal, read_segment

TRIES = 5  # The node may remove files while they are being read.
TRUNCATED_ENTRIES_MAX = (
    25_000  # A leader has no more uncommitted entries than this, so no more can be truncated.
)


class FolderLog(NamedTuple):
    """The log and snapshots (oldest first) found in a data folder. `is_complete` is true if the log
    starts at the first entry, so that it can be replayed from the empty state."""

    cluster: bytes
    cluster_id: str
    archived_segments: list[ArchivedSegment]
    journal: RecoveredLog
    snapshots: list[SnapshotFile]
    is_complete: bool

    def entries(self, after: int) -> Iterator[tuple[int, bytes]]:
        """Yield (index, command) for each state machine entry after the index `after`. Raises
        ConsensusStartError or OSError."""
        base = self.journal.base_index
        archived = (
            _entries_of(self.archived_segments, self.cluster, after) if after < base else iter(())
        )
        for command, index, _ in archived:
            if after < index <= base and command[:1] == COMMAND_PREFIX:
                yield index, command[1:]
        for command, index, _ in self.journal.entries:
            if after < index and command[:1] == COMMAND_PREFIX:
                yield index, command[1:]


def read_data_folder(root: Path) -> FolderLog:
    """Read a data folder. Raises ConsensusStartError or OSError, naming the file."""
    identity_file = root / IDENTITY_FILE
    if not identity_file.is_file():
        raise ConsensusStartError(f"{root} is not a node's data folder: it has no {IDENTITY_FILE}")
    identity = decode_identity(identity_file.read_bytes(), str(identity_file))
    store = SnapshotStore(OS_FILES, root / SNAPSHOT_FOLDER, identity.cluster)
    for tries_left in reversed(range(TRIES)):
        try:
            # List snapshots first. If the node compacts meanwhile, the unusable ones are filtered
            # out below.
            snapshots = store.all()[::-1]
            recovered = _read_copy(root / JOURNAL_FOLDER, identity.cluster)
            archive = _contiguous_archive(recovered, list_archive(root / ARCHIVE_FOLDER))
            break
        except FileNotFoundError:
            if not tries_left:
                raise
    base = archive.segments[0].base_index if archive.segments else recovered.base_index
    usable = {each.index: each for each in (*archive.snapshots, *snapshots) if each.index >= base}
    return FolderLog(
        cluster=identity.cluster,
        cluster_id=identity.cluster_id,
        archived_segments=archive.segments,
        journal=recovered,
        snapshots=[usable[index] for index in sorted(usable)],
        is_complete=base == FIRST_INDEX,
    )


def _contiguous_archive(journal: RecoveredLog, archive: ArchiveContents) -> ArchiveContents:
    """Return the archive if the journal continues it without a gap, or else an empty archive."""
    first = journal.segments[0] if journal.segments else None
    while (
        first is not None and archive.segments and archive.segments[-1].sequence >= first.sequence
    ):
        archive.segments.pop()  # Archived after the journal was read.
    is_next = (
        first is not None
        and bool(archive.segments)
        and archive.segments[-1].sequence + 1 == first.sequence
        and journal.base_index <= first.base_index  # else a snapshot has replaced the log
    )
    return archive if is_next else ArchiveContents([], [])


def _entries_of(segments: list[ArchivedSegment], cluster: bytes, after: int) -> Iterator[RaftEntry]:
    """Stream entries from segments that may not fit in memory. The last TRUNCATED_ENTRIES_MAX
    entries are held back, because a later truncation may replace them."""
    recovered = RecoveredLog()
    start = max((n for n, each in enumerate(segments) if each.base_index <= after), default=0)
    for segment in segments[start:]:
        data = segment.path.read_bytes()
        read_segment(recovered, segment.path, data, cluster, is_last=False, checked=True)
        final_entries = recovered.entries[:-TRUNCATED_ENTRIES_MAX]
        if final_entries:
            del recovered.entries[: len(final_entries)]
            _, recovered.base_index, recovered.base_term = final_entries[-1]
            yield from final_entries
    yield from recovered.entries


def _read_copy(journal: Path, cluster: bytes) -> RecoveredLog:
    """Read the journal through a temporary copy. The durability mark is not copied, because it may
    be newer than the copied segments."""
    with LockedTempFolder("quorate-log-") as copy:
        names = [name for name in OS_FILES.list_names(journal) if SEGMENT_PATTERN.fullmatch(name)]
        for name in names[:-1]:
            (copy / name).symlink_to((journal / name).resolve())
        for name in names[-1:]:
            (copy / name).write_bytes(_complete_batches((journal / name).read_bytes()))
        return read_journal(OS_FILES, copy, cluster)


def _complete_batches(data: bytes) -> bytes:
    header = binary_format.SegmentHeader.decode(data)
    if header is None:
        return data  # `read_journal` reports the damage.
    view, end = memoryview(data), binary_format.SEGMENT_HEADER.size
    while (batch := binary_format.batch_at(view, end, header.nonce)) is not None:
        end += binary_format.BATCH_HEADER.size + len(batch[1])
    return data[:end]


def read_snapshot_chunks(snapshot: SnapshotFile) -> Iterator[bytes]:
    """Yield the state machine's chunks from a snapshot. Raises SnapshotFileError or OSError."""
    with snapshot.path.open("rb") as file:
        yield from read_snapshot_copy(file)[3]
