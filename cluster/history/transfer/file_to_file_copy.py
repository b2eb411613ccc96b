"""Copies encoded chunks from one history file to another, which may already have some of the rows.

A full copy proceeds by chunk id. Chunks that are merged or written meanwhile get higher ids, so no
row is missed, and the receiver drops duplicates.
"""

import zlib
from collections.abc import Sequence

import msgspec

from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import ChunkInserter
from cluster.history.schema import transaction
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.transfer.send_and_receive_thread import insert_new

# Per batch; a single chunk may be larger. A backup holds about seven copies of a batch.
BYTES_MAX = 256 << 10


class ChunkCopy(msgspec.Struct, array_like=True, frozen=True):
    form: int
    blob: bytes

    def rows(self) -> Chunk:
        """Decodes and checks the chunk. Raises zlib.error, MsgspecError or ValueError if
        damaged."""
        chunk = Chunk.decode(self.form, self.blob)
        chunk.check()
        return chunk


_encode = msgspec.msgpack.Encoder().encode
decode_chunk_copy = msgspec.msgpack.Decoder(ChunkCopy).decode


def read_chunk_copies(
    store: HistoryDatabase, after: int, index: int
) -> tuple[int | None, list[bytes]]:
    """Returns a cursor (None at the end) and the next encoded chunks after chunk id `after`. Omits
    jobs that finished after log entry `index`. Raises HistoryError."""
    encoded, size = list[bytes](), 0
    with store.read_transaction():
        chunks = store.db.execute(
            "SELECT id, form, rows, sum, last_index FROM chunk WHERE id > ? ORDER BY id", (after,)
        )
        for chunk_id, format_code, blob, checksum, last_index in chunks:
            copy: ChunkCopy | None = ChunkCopy(format_code, blob)
            is_damaged = zlib.crc32(blob) != checksum
            if is_damaged or last_index > index:
                if is_damaged:
                    store.forget()  # bypass the cache, so that the read below raises
                chunk = store.chunk(chunk_id)
                copy = _copy_of_rows(
                    chunk, [position for position, i in enumerate(chunk.indexes) if i <= index]
                )
            if copy is not None:
                encoded.append(_encode(copy))
                size += len(copy.blob)
            if size >= BYTES_MAX:
                return chunk_id, encoded
    return None, encoded


def store_chunk_copy(
    store: HistoryDatabase, copy: ChunkCopy, chunk: Chunk, positions: Sequence[int]
) -> int:
    """Writes the rows at the positions `positions` that the file does not have yet, and returns
    their number. Raises HistoryError."""
    if len(positions) < len(chunk.ids):
        part = _copy_of_rows(chunk, positions)
        if part is None:
            return 0
        copy, chunk = part, part.rows()
    with transaction(store.db):
        inserts = ChunkInserter(store.db)
        count = insert_new(store, inserts, copy.form, copy.blob, chunk)
        inserts.done()
    return count


def _copy_of_rows(chunk: Chunk, positions: Sequence[int]) -> ChunkCopy | None:
    """Encodes the rows at `positions` as a new chunk; None if there are no positions."""
    if not positions:
        return None
    return ChunkCopy(
        *chunk_codec.compress_chunk(
            chunk_codec.encode(chunk_codec.select_rows(chunk, positions), len(positions))
        )
    )
