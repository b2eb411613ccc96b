"""Drop-in zlib functions that use ISA-L.

ISA-L computes checksums 3 times, compresses 5 times and decompresses 8 times as fast as zlib. Each
library reads what the other writes.
"""

import zlib
from collections.abc import Callable
from io import RawIOBase
from typing import Any

from isal import isal_zlib
from isal.isal_zlib import compress, compressobj, crc32

__all__ = ["DecompressingReader", "compress", "compressobj", "crc32", "decompress"]

READ_BYTES = 64 << 10


def decompress(data: bytes, /) -> bytes:
    """Decompress `data`. Raises zlib.error on bad input, as zlib does."""
    try:
        return isal_zlib.decompress(data)
    except isal_zlib.error as error:  # type: ignore[misc]
        raise zlib.error(str(error)) from error


class DecompressingReader(RawIOBase):
    """The content of the zlib stream that `read` returns. Raises zlib.error on bad input."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read_compressed = read
        self._decompressor = isal_zlib.decompressobj()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = b""
        while not (content or self._decompressor.eof):
            data = self._decompressor.unconsumed_tail or self._read_compressed(READ_BYTES)
            try:
                content = self._decompressor.decompress(data, len(buffer))
            except isal_zlib.error as error:  # type: ignore[misc]
                raise zlib.error(str(error)) from error
            if not (data or content or self._decompressor.eof):
                raise zlib.error("the compressed data is cut off")
        buffer[: len(content)] = content
        return len(content)
