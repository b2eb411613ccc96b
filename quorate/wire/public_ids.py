"""A job's public id: a UUID that cannot be guessed, and that no job of any other cluster has.

The public id is the job's number, encrypted and authenticated with a secret of the cluster. It is
therefore never stored. The secret is replicated, so the id survives failovers, restores and splits.

The UUID has version 8. Its last 62 bits are a keyed hash of the number, the *tag*. Its 60 other
free bits are the number, masked with a keyed hash of the tag, as in the cipher mode SIV. The bits
that name the job's cell are masked with the tag itself, so that every cell can route a request.
"""

import re
import struct
from functools import lru_cache
from hashlib import blake2b

CELL_SHIFT = 44  # A job's number has the number of its cell above these bits.
_TAG_MASK = (1 << 62) - 1
_CELL_MASK = (1 << 60) - (1 << CELL_SHIFT)
_from_bytes = int.from_bytes
_pack = struct.Struct(">QQ").pack
_FORMAT = r"(?ai)([0-9a-f]{8})-([0-9a-f]{4})-8([0-9a-f]{3})-([89ab][0-9a-f]{3})-([0-9a-f]{12})"


class PublicIdCipher:
    """Converts between the numbers and the public ids of one cluster's jobs."""

    def __init__(self, secret: str) -> None:
        self._tag_hash = blake2b(key=secret.encode(), digest_size=8, person=b"tag")
        self._mask_hash = blake2b(key=secret.encode(), digest_size=8, person=b"mask")

    def get(self, number: int) -> str:
        """Returns the public id of the job with this number."""
        tag = _hash(self._tag_hash, number) & _TAG_MASK
        text = _pack(number ^ self._mask(tag), 2 << 62 | tag).hex()  # The first digit is 0.
        return f"{text[1:9]}-{text[9:13]}-8{text[13:16]}-{text[16:20]}-{text[20:]}"

    def number_of(self, text: str) -> int | None:
        """Returns the job's number, or None if this cluster did not issue the id."""
        if (parts := _split(text)) is None:
            return None
        masked, tag = parts
        number = masked ^ self._mask(tag)
        return number if _hash(self._tag_hash, number) & _TAG_MASK == tag else None

    def _mask(self, tag: int) -> int:
        return tag & _CELL_MASK | _hash(self._mask_hash, tag) >> (64 - CELL_SHIFT)


@lru_cache(maxsize=8)
def cipher_of(secret: str) -> PublicIdCipher:
    return PublicIdCipher(secret)


def is_public_id(text: str) -> bool:
    """Returns whether the text has the form of a public id."""
    return _split(text) is not None


def cell_number_of(text: str) -> int | None:
    """Returns the number of the cell that issued a public id, or None for any other text."""
    if (parts := _split(text)) is None:
        return None
    masked, tag = parts
    return ((masked ^ tag) & _CELL_MASK) >> CELL_SHIFT


def _hash(keyed: blake2b, number: int) -> int:
    digest = keyed.copy()
    digest.update(number.to_bytes(8))
    return _from_bytes(digest.digest())


def _split(text: str) -> tuple[int, int] | None:
    """Returns the masked number and the tag."""
    if (match := re.fullmatch(_FORMAT, text)) is None:
        return None
    return int(match[1] + match[2] + match[3], 16), int(match[4] + match[5], 16) & _TAG_MASK
