"""Reads the golden log of each feature level."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

GOLDEN = Path(__file__).parent / "golden"
LOGS = sorted(path.stem for path in GOLDEN.glob("*.bin"))


def entries_of(name: str) -> Iterator[bytes]:
    data, at = (GOLDEN / f"{name}.bin").read_bytes(), 0
    while at < len(data):
        (length,) = struct.unpack_from("<I", data, at)
        yield data[at + 4 : at + 4 + length]
        at += 4 + length
