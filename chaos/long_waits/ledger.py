"""The record of all effects: a folder with an append-only file for each subject."""

import os
import time
from pathlib import Path

import msgspec

FOLDER_VARIABLE = "LONG_WAITS_LEDGER"
WORKERS = "workers"  # The subject under which the kills of workers are recorded.


class Entry(msgspec.Struct, array_like=True):
    kind: str
    who: str
    amount: int
    at_s: float


_decoder = msgspec.json.Decoder(Entry)


def _file(subject: str) -> Path:
    return Path(os.environ[FOLDER_VARIABLE], subject)


def add(subject: str, kind: str, who: str = "", amount: int = 0) -> None:
    """Appends an entry with one write, so that the entries of several processes do not mix."""
    with _file(subject).open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(Entry(kind, who, amount, time.time())) + b"\n")


def entries(subject: str, kind: str | None = None) -> list[Entry]:
    try:
        whole_lines, _, _ = _file(subject).read_bytes().rpartition(b"\n")
    except FileNotFoundError:
        return []
    return [each for each in _decoder.decode_lines(whole_lines) if kind in (None, each.kind)]


def was_worker_killed(from_s: float, to_s: float) -> bool:
    """Returns whether a worker died in this period. A kill has an entry before and after it."""
    kills = zip(entries(WORKERS, "killing"), entries(WORKERS, "killed"), strict=False)
    return any(before.at_s <= to_s and from_s <= after.at_s for before, after in kills)
