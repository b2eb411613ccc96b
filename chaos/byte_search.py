"""Finds marks in bytes and files as an auditor would, without the product's decoders."""

import re
import zlib
from contextlib import suppress
from pathlib import Path

MARK = re.compile(rb"MARK_[a-z]+_[a-z]+_END")
ZLIB_HEADER = re.compile(rb"\x78[\x01\x5e\x9c\xda]")
PIECE_BYTES = 64
DEPTH_MAX = 3


def mark(person: str, kind: str) -> str:
    return f"MARK_{person}_{kind}_END"


def kinds_of(person: str, marks: set[str]) -> set[str]:
    return {each.split("_")[2] for each in marks if each.split("_")[1] == person}


def marks_in(data: bytes, depth: int = 0) -> set[str]:
    """Returns the marks in the data, and in everything that inflates, even in part."""
    found = {each.decode() for each in MARK.findall(data)}
    if depth < DEPTH_MAX:
        for header in ZLIB_HEADER.finditer(data):
            found |= marks_in(_inflated(data, header.start()), depth + 1)
    return found


def _inflated(data: bytes, start: int) -> bytes:
    inflater = zlib.decompressobj()
    pieces = []
    with suppress(zlib.error):
        while start < len(data) and not inflater.eof:
            pieces.append(inflater.decompress(data[start : start + PIECE_BYTES]))
            start += PIECE_BYTES
    return b"".join(pieces)


def unnamed_files(folder: Path, pid: int) -> list[Path]:
    """Returns the scratch files and deleted files that a process has open in the folder. Only Linux
    shows them."""
    found = []
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(FileNotFoundError):
            target = link.readlink()
            if target.is_relative_to(folder) and target.name.endswith("(deleted)"):
                found.append(link)
    return found


def traces_of(person: str, folder: Path, pid: int = 0) -> dict[str, set[str]]:
    """Returns the kinds of a person's marks by file. `pid` is the process that uses the folder."""
    traces = {}
    for path in [*folder.rglob("*"), *unnamed_files(folder, pid)]:
        with suppress(FileNotFoundError, IsADirectoryError):
            if kinds := kinds_of(person, marks_in(path.read_bytes())):
                traces[str(path)] = kinds
    return traces
