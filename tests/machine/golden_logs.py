"""Reads the golden log of each feature level."""

import json
import struct
from collections.abc import Iterator
from pathlib import Path

GOLDEN = Path(__file__).parent / "golden"
ALL_LOGS = sorted(path.stem for path in GOLDEN.glob("*.bin"))
LOGS = sorted(path.stem for path in GOLDEN.glob("*.snapshot"))  # those that closed a level


def entries_of(name: str) -> Iterator[bytes]:
    data, at = (GOLDEN / f"{name}.bin").read_bytes(), 0
    while at < len(data):
        (length,) = struct.unpack_from("<I", data, at)
        yield data[at + 4 : at + 4 + length]
        at += 4 + length


def runs_of(name: str) -> Iterator[list[bytes]]:
    """Yields the entries of each run. Runs begin with an empty state, so their ids overlap."""
    entries = entries_of(name)
    for end in json.loads((GOLDEN / f"{name}.json").read_text()):
        yield [next(entries) for _ in range(end["entries"])]
