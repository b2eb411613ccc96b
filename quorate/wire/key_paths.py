"""Reads a limit key from a job's payload. The SDK and the nodes must spell its value alike.

The state machine calls `key_in` too, so another result for any payload needs a feature level.
"""

from collections.abc import Iterable, Sequence
from hashlib import blake2b

import msgspec

from . import decoders
from .parsing.job_fields import LABEL_CHARACTERS_MAX
from .parsing.name_validation import is_label

_decode_fields = decoders.decoder(dict[str, msgspec.Raw]).decode
_decode_scalar = decoders.decoder(str | int | float | bool).decode


def key_in(payload: bytes, paths: Iterable[Sequence[str]]) -> str | None:
    """Returns the key for the first of these paths that leads to a string, number or boolean."""
    for path in paths:
        text: bytes | msgspec.Raw = payload
        try:
            for name in path:
                text = _decode_fields(text)[name]
            value = _decode_scalar(text)
        except KeyError, ValueError, RecursionError:
            continue
        return as_label(value)
    return None


def as_label(value: str | float) -> str:
    """A value that is no valid key gets a digest, so that it neither escapes its limit nor makes
    the job invalid."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # JavaScript writes 7.0 as 7.
    text = str(value)
    if 0 < len(text) <= LABEL_CHARACTERS_MAX and is_label(text):
        return text
    return blake2b(text.encode(), digest_size=16).hexdigest()
