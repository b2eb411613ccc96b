"""Drop-in zlib functions that use ISA-L if it is installed.

ISA-L computes checksums 3 times, compresses 5 times and decompresses 8 times as fast as zlib. Each
library reads what the other writes.
"""

import zlib

try:
    from isal import isal_zlib
    from isal.isal_zlib import compress, crc32
except ImportError:
    from zlib import compress, crc32, decompress
else:

    def decompress(data: bytes, /) -> bytes:  # type: ignore[misc]
        """Decompress `data`. Raises zlib.error on bad input, as zlib does."""
        try:
            return isal_zlib.decompress(data)
        except isal_zlib.IsalError as error:  # type: ignore[misc]
            raise zlib.error(str(error)) from error


__all__ = ["compress", "crc32", "decompress"]
