"""Tracks the log that a node's disk really holds, using only the bytes that were synced.

It reads the durable image of the journal when the node starts, and replays each batch after its
sync. Checks can compare this with what the node believes to be durable.
"""

from collections.abc import Sequence
from pathlib import Path

from cluster.consensus import ConsensusStartError
from cluster.consensus.log import binary_format
from cluster.consensus.log.recovery import SEGMENT_SUFFIX, read_journal
lazy from chaos.sim.disk import MemoryStorage


class DurableLog:
    """`terms[0]` belongs to `first`, the point before the first entry."""

    def __init__(self, storage: MemoryStorage, folder: Path, cluster: bytes) -> None:
        self._storage = storage
        self._folder = folder
        self.first, self.terms = 1, [0]
        self.term, self.vote = 0, ""
        self.damage = ""
        try:
            found = read_journal(storage.durable_copy(), folder, cluster)
        except (ConsensusStartError, OSError) as error:
            self.damage = str(error)
            return
        self.first = found.base_index
        self.terms = [found.base_term, *(term for _, _, term in found.entries)]
        self.term, self.vote = found.term, found.vote or ""

    @property
    def last(self) -> int:
        return self.first + len(self.terms) - 1

    def term_at(self, index: int) -> int | None:
        position = index - self.first
        return self.terms[position] if 0 <= position < len(self.terms) else None

    def synced(self, parts: Sequence[bytes]) -> None:
        """Replay a batch that is reported as durable, unless the journal has unsynced bytes."""
        for path in self._storage.files():
            if path.suffix == SEGMENT_SUFFIX and self._storage.unsynced_bytes(path):
                return
        for kind, a, b, payload in binary_format.records_in(memoryview(b"".join(parts))):
            self._replay(kind, a, b, payload)

    def _replay(self, kind: int, a: int, b: int, payload: bytes) -> None:
        if kind == binary_format.ENTRY:
            self.terms.append(b)
        elif kind == binary_format.HARD_STATE:
            self.term, self.vote = a, payload.decode()
        elif kind == binary_format.TRUNCATE and a > self.first:
            del self.terms[a - self.first :]
        elif kind in (binary_format.TRUNCATE, binary_format.RESET):
            self.first, self.terms = (a - 1 if kind == binary_format.TRUNCATE else a), [b]


def needed_bytes(storage: MemoryStorage, path: Path) -> range:
    """Return the byte range of a file in which corruption must be detected. This excludes the last
    batch of the newest journal file, where damage looks like a write torn by a power loss."""
    data = storage.read(path)
    header = binary_format.SegmentHeader.decode(data)
    if path.suffix != SEGMENT_SUFFIX or header is None:
        return range(len(data))
    begin, end = 0, binary_format.SEGMENT_HEADER.size
    while (batch := binary_format.batch_at(memoryview(data), end, header.nonce)) is not None:
        begin, end = end, end + binary_format.BATCH_HEADER.size + len(batch[1])
    newest = max(name for name in storage.files() if name.suffix == SEGMENT_SUFFIX)
    return range(begin if path == newest else end)
