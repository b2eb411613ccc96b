"""Reads everything that a node has written to a folder, for tests that search for leaked data."""

import io
import sqlite3
import tarfile
import zlib
from collections.abc import Iterator
from pathlib import Path

SQLITE = b"SQLite format 3\0"


def pieces(folder: Path) -> Iterator[tuple[str, bytes]]:
    """Yields the name and bytes of each file, and of the tar members and zlib values in it."""
    for path in folder.rglob("*"):
        if path.is_file():
            yield from _unpacked(path.name, path.read_bytes())


def _unpacked(name: str, data: bytes) -> Iterator[tuple[str, bytes]]:
    yield name, data
    if data.startswith(SQLITE):
        yield from _inflated(name, data)
    elif name.endswith(".tar"):
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            for member in tar:
                if (file := tar.extractfile(member)) is not None:
                    yield from _unpacked(f"{name}/{member.name}", file.read())


def _inflated(name: str, data: bytes) -> Iterator[tuple[str, bytes]]:
    database = sqlite3.connect(":memory:")
    # Reset bytes 18 and 19, which select the write-ahead log. In-memory databases have none.
    database.deserialize(data[:18] + b"\1\1" + data[20:])
    tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    for (table,) in tables:
        for row in database.execute(f'SELECT * FROM "{table}"'):
            for value in row:
                if isinstance(value, bytes) and value[:1] == b"\x78":  # the zlib header
                    yield f"{name}: {table}", zlib.decompress(value)
    database.close()
