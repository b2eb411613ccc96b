"""Parses sizes: plain bytes, 256KiB, 64 MB or 2Gi."""

import re

_POWERS = "kmgt"
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*(?:([kmgt])(i?)(b?)|b|bytes?)?", re.IGNORECASE)


def parse_size(text: str) -> float:
    """Parses a size to bytes. KB is 1,000 and KiB is 1,024. Raises ValueError for invalid text,
    including the ambiguous bare K."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"cannot read {text!r} as a size; write bytes, 256KiB or 64MB")
    number, prefix, binary, byte = match.groups()
    if prefix and not (binary or byte):
        letter = prefix.upper()
        raise ValueError(f"the size {text!r} may be {letter}B or {letter}iB: write one of them")
    factor = 1024.0 if binary else 1000.0
    size: float = float(number) * factor ** (_POWERS.index(prefix.lower()) + 1 if prefix else 0)
    if size == float("inf"):
        raise ValueError(f"the size {text!r:.40} is too large")
    return size
