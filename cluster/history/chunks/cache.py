"""An LRU cache of decoded chunks, limited by their memory use.

A cached chunk grows as its columns are unpacked, and reports that through `on_growth`.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial

from cluster.history.chunks.chunk_codec import Chunk


class ChunkCache:
    """The chunk cache of one connection. It is not thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._chunks: OrderedDict[int, Chunk] = OrderedDict()
        self._sizes: dict[int, int] = {}
        self.size_bytes = 0

    def get(self, chunk_id: int) -> Chunk | None:
        found = self._chunks.get(chunk_id)
        if found is not None:
            self._chunks.move_to_end(chunk_id)
        return found

    def put(self, chunk_id: int, chunk: Chunk) -> None:
        if not self._bytes_max:  # caching is disabled
            return
        self._chunks[chunk_id] = chunk
        self._sizes[chunk_id] = 0
        chunk.on_growth = partial(self._grow, chunk_id)
        self._grow(chunk_id, chunk.memory_bytes())

    def clear(self) -> None:
        while self._chunks:
            self._drop_oldest()

    def _grow(self, chunk_id: int, size_bytes: int) -> None:
        self._sizes[chunk_id] += size_bytes
        self.size_bytes += size_bytes
        while self.size_bytes > self._bytes_max and self._chunks:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        """Evicts the least recently used chunk. A reader that holds it can keep using it."""
        chunk_id, chunk = self._chunks.popitem(last=False)
        chunk.on_growth = None
        self.size_bytes -= self._sizes.pop(chunk_id)
