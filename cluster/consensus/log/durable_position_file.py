"""The file `durable.mark`, which records how far the journal was durable and committed.

The durable batch number distinguishes a torn write from corruption. An invalid batch at the end of
the journal may be a write torn by power loss, which was never acknowledged. If its number is not
above the mark, it was durable once, so it is corrupt. The mark is written afterwards, when idle,
and is never synced on its own. A stale or lost mark only means that less corruption is detected.

The commit index lets a restarted node detect a leader that has lost committed entries. It covers
only entries that were durable here, so a power loss cannot bring back a replaced entry below it.
"""

import struct
import zlib
from pathlib import Path

from .file_system_interface import FileSystem, OpenMode, is_disk_full

FILE = "durable.mark"
SLOT = struct.Struct("<8sQI")  # magic, number of the last durable batch, crc
# Earlier releases neither read nor write the commit index.
MAGIC, COMMIT_MAGIC = b"QRTMARK1", b"QRTCOMM1"
SLOT_BYTES = 512  # Each slot has its own sector, so a torn write leaves the other slot intact.


class DurableMark:
    """Writes the mark file, alternating between two slots."""

    def __init__(self, storage: FileSystem, folder: Path) -> None:
        self._storage = storage
        self._path = folder / FILE
        self._descriptor = -1
        self._slot = 0
        self._last_written = (0, 0)

    def note(self, batch: int, committed: int = 0) -> None:
        """Record the number of the last durable batch and the commit index."""
        if batch <= self._last_written[0] and committed <= self._last_written[1]:
            return
        slot = _packed(MAGIC, batch) + _packed(COMMIT_MAGIC, committed)
        try:
            if self._descriptor < 0:
                mode = OpenMode.UPDATE if self._storage.exists(self._path) else OpenMode.CREATE
                self._descriptor = self._storage.open(self._path, mode)
            self._storage.write_at(self._descriptor, [slot], self._slot * SLOT_BYTES)
        except OSError as error:
            if not is_disk_full(error):
                raise
            return
        self._last_written = batch, committed
        self._slot = 1 - self._slot

    def sync(self) -> None:
        if self._descriptor >= 0:
            self._storage.sync_data(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            self._storage.close(self._descriptor)
            self._descriptor = -1


def _packed(magic: bytes, number: int) -> bytes:
    head = SLOT.pack(magic, number, 0)[:-4]
    return head + struct.pack("<I", zlib.crc32(head))


def read_durable_mark(storage: FileSystem, folder: Path, kind: bytes = MAGIC) -> int:
    """Read the last durable batch number from `durable.mark`, or the commit index if `kind` selects
    that. Return the highest value in an intact slot, or 0 if there is none.
    """
    path = folder / FILE
    data = storage.read(path) if storage.exists(path) else b""
    highest = 0
    offset_in_slot = 0 if kind == MAGIC else SLOT.size
    for start in (offset_in_slot, SLOT_BYTES + offset_in_slot):
        slot = data[start : start + SLOT.size]
        if len(slot) == SLOT.size:
            magic, number, crc = SLOT.unpack(slot)
            if magic == kind and crc == zlib.crc32(slot[:-4]):
                highest = max(highest, number)
    return highest
