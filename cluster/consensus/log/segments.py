"""Appends batches to the journal's segment files, syncs them and rolls over to new files.

Each group commit is one frame, so a power loss leaves either the whole frame or a torn tail. Files
are preallocated and a spare file is kept ready. A full disk is therefore noticed while there is
still room to write the term and vote.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cluster.consensus.public_types import DiskAccount
from cluster.consensus.pysyncobj_patches import random_bytes

from . import binary_format
from .compacted_log_archive import LogArchive
from .durable_position_file import DurableMark
from .file_system_interface import FileSystem, OpenMode, free_bytes, is_disk_full
from .recovery import SEGMENT_SUFFIX, SPARE_SEGMENT, RecoveredLog, Segment


class DiskFullError(Exception):
    """The disk is full. Nothing was written or lost, and the same call may succeed later."""


@dataclass
class JournalBatch:
    """Journal records that become durable together. `opening` holds the records to write first if
    this batch starts a new segment."""

    generation: int
    last_index: int  # lowered by the journal when a truncation overtakes the write
    parts: list[bytes]
    opening: list[bytes] = field(default_factory=list)
    is_loop_busy: bool = False  # The event loop has other work to do during this write.
    awaits_peers: bool = False  # Nothing depends on this write until a message arrives.


class SegmentFiles:
    """Writes the journal's segment files, from one thread at a time. A DiskFullError changes
    nothing and can be retried; any OSError is fatal."""

    def __init__(
        self,
        storage: FileSystem,
        folder: Path,
        cluster: bytes,
        recovered: RecoveredLog,
        segment_bytes: int,
        *,
        fsync: bool,
        account: DiskAccount | None = None,
    ) -> None:
        self._account = account
        self._storage = storage
        self._folder = folder
        self._cluster = cluster
        self._segment_bytes = segment_bytes
        self._fsync = fsync
        self._segments = list(recovered.segments)
        self._next_batch = recovered.next_batch
        self._next_segment = recovered.next_segment
        self._wanted_segment = 0  # The next write goes to this segment or a later one.
        self._descriptor = -1
        self._spare = -1
        self._parts: list[bytes] = []
        self._preamble: list[bytes] = []
        self._nonce = b""
        self._preamble_end = 0
        self._mark = DurableMark(storage, folder)
        self._is_synced = True
        # Returns the commit index for the durability mark; must be thread-safe.
        self.get_commit_index: Callable[[], int] = lambda: 0
        self.archive: LogArchive | None = None
        self.fsyncs = 0
        self.bytes_written = 0

    # What the hot path needs ---------------------------------------------------------------

    @property
    def is_empty(self) -> bool:
        return not self._segments

    @property
    def has_buffered(self) -> bool:
        return bool(self._parts)

    def append(self, batch: JournalBatch) -> None:
        """Buffer a batch in memory for the next `write`."""
        if not self._parts:
            self._preamble = batch.opening
            self._parts = batch.parts
        else:
            self._parts.extend(batch.parts)

    def write(self) -> None:
        """Writes what was gathered as one frame, without syncing; may roll to a new file first."""
        if not self._parts:
            return
        size = binary_format.BATCH_HEADER.size + sum(map(len, self._parts))
        if self._next_segment <= self._wanted_segment:
            with suppress(DiskFullError):  # The current segment must still take a vote.
                self._roll()
        if self._descriptor < 0 or self._size + size > self._segment_bytes:
            self._make_room(size)
        frame = binary_format.frame_batch(self._nonce, self._next_batch, self._parts)
        try:
            self._storage.write_at(self._descriptor, frame, self._size)
        except OSError as error:
            raise to_disk_full_error(error) from error
        self._segments[-1].size += size
        self._next_batch += 1
        self.bytes_written += size
        self._parts = []
        self._is_synced = False

    def sync(self) -> None:
        """Writes what was gathered and makes everything written durable."""
        self.write()
        if self._fsync and self._descriptor >= 0:
            self._storage.sync_data(self._descriptor)
            self.fsyncs += 1
        self._is_synced = True

    # What can wait -------------------------------------------------------------------------

    def note_durable(self) -> None:
        """Update the durability mark (see `durable_position_file.py`) and prune the archive."""
        if self._is_synced and self._fsync:
            self._mark.note(self._next_batch - 1, self.get_commit_index())
        if self.archive is not None:
            self.archive.prune_if_due()

    @property
    def has_spare(self) -> bool:
        return self._spare >= 0

    def preallocate(self) -> None:
        """Preallocate the next segment. Raises DiskFullError if there is no space."""
        if self._spare >= 0:
            return
        try:
            self._create_spare()
        except DiskFullError:
            if self.archive is None or not self.archive.clear():
                raise
            self._create_spare()

    def _create_spare(self) -> None:
        path = self._folder / SPARE_SEGMENT
        size = self._segment_bytes
        try:
            self._spare = self._storage.open(path, OpenMode.REPLACE)
            is_allocated = self._storage.allocate(self._spare, size)
            if (
                not is_allocated
                and free_bytes(self._account, self._storage, self._folder) < 2 * size
            ):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            self._drop_spare()
            raise to_disk_full_error(error) from error

    def begin(self, preamble: list[bytes]) -> None:
        """Create the first segment. From then on, an empty journal folder means data loss."""
        self._preamble = preamble
        self._roll()

    def size_bytes(self) -> int:
        """Return the journal's size. Any thread may call this; during a deletion it may be off by a
        file."""
        return sum(segment.size for segment in self._segments)

    def delete_before(self, index: int) -> None:
        """Remove or archive the leading segments that hold no live entry above `index`.

        Each removal is made durable before the next, so the remaining files never have a gap.
        """
        while len(self._segments) > 1 and self._segments[1].base_index <= index:
            segment = self._segments[0]
            if self.archive is not None:
                self.archive.archive_segment(segment.path, segment.base_index)
                if self._fsync:
                    self.archive.sync()
            self._storage.remove(segment.path)
            if self._fsync:
                self._storage.sync_folder(self._folder)
            del self._segments[0]
        if self.archive is not None:
            self.archive.prune()

    def end_segment(self) -> int:
        """Have the next write start a segment, and return its sequence number. Any thread may call
        this, and read the properties below."""
        self._wanted_segment = self._next_segment
        return self._wanted_segment

    @property
    def first_sequence(self) -> int:
        return self._segments[0].sequence

    @property
    def last_sequence(self) -> int:
        return self._segments[-1].sequence

    @property
    def highest_base_index(self) -> int:
        return max(segment.base_index for segment in self._segments.copy())

    def close(self) -> None:
        if self._descriptor >= 0:
            self._storage.close(self._descriptor)
            self._descriptor = -1
        if self._spare >= 0:
            self._storage.close(self._spare)
            self._spare = -1
        self._mark.close()

    # Rolling -------------------------------------------------------------------------------

    @property
    def _size(self) -> int:
        return self._segments[-1].size

    def _make_room(self, size: int) -> None:
        if self._descriptor < 0 or not self._is_fresh():
            self._roll()
        needed_bytes = self._size + size
        if needed_bytes > self._segment_bytes:  # one frame that is larger than a usual file
            try:
                self._storage.allocate(self._descriptor, needed_bytes)
            except OSError as error:
                raise to_disk_full_error(error) from error

    def _is_fresh(self) -> bool:
        """Return whether the segment holds only its opening records, so that rolling is
        pointless."""
        return self._size == self._preamble_end

    def _roll(self) -> None:
        """Start a new segment. It is synced before it is renamed, so its header is never torn."""
        self.preallocate()
        if not self._is_synced:
            self._storage.sync_data(self._descriptor)
        sequence, nonce = self._next_segment, random_bytes(8)
        path = self._folder / f"{sequence:016d}{SEGMENT_SUFFIX}"
        header = binary_format.SegmentHeader(sequence, nonce, self._cluster).encode()
        frame = binary_format.frame_batch(nonce, self._next_batch, self._preamble)
        try:
            self._storage.write_at(self._spare, [header, *frame], 0)
            self._sync(self._spare)
            self._storage.rename(self._folder / SPARE_SEGMENT, path)
        except OSError as error:
            self._drop_spare()
            raise to_disk_full_error(error) from error
        if self._fsync:
            self._storage.sync_folder(self._folder)
        self._finish_file()
        self._descriptor, self._spare, self._nonce = self._spare, -1, nonce
        base_index = binary_format.RECORD.unpack_from(self._preamble[-1])[1]
        self._preamble_end = len(header) + sum(map(len, frame))
        self._segments.append(Segment(path, sequence, base_index, self._preamble_end))
        self._next_segment += 1
        self._next_batch += 1
        self.bytes_written += self._preamble_end
        self._is_synced = True

    def _finish_file(self) -> None:
        """Close the current segment and release its unused preallocated space."""
        if self._descriptor >= 0:
            self._storage.truncate(self._descriptor, self._size)
            self._storage.close(self._descriptor)

    def _sync(self, descriptor: int) -> None:
        if self._fsync:
            self._storage.sync(descriptor)
            self.fsyncs += 1

    def _drop_spare(self) -> None:
        if self._spare >= 0:
            self._storage.close(self._spare)
            self._spare = -1
            self._storage.remove(self._folder / SPARE_SEGMENT)


def to_disk_full_error(error: OSError) -> Exception:
    """Convert an out-of-space error, the only recoverable kind, to DiskFullError."""
    return DiskFullError(error.strerror) if is_disk_full(error) else error
