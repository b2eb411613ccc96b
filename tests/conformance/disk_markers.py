"""Finds marked plain text in the files of a node."""

import re
import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from conformance_site import Site

MARKER = re.compile(rb"mark\d{4}x")


def _unpacked(data: bytes) -> Iterator[bytes]:
    """Yields the data, and the content of every zlib stream in it."""
    yield data
    for start in re.finditer(rb"[\x08\x18\x28\x38\x48\x58\x68\x78]", data):
        at = start.start()
        if int.from_bytes(data[at : at + 2]) % 31 == 0:
            try:
                yield zlib.decompressobj().decompress(memoryview(data)[at:])
            except zlib.error:
                continue


def _cells(path: Path) -> Iterator[bytes]:
    """Yields every value in the database. In the file, long values are split across pages."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'"):
            for row in database.execute(f'SELECT * FROM "{table}"'):
                yield from (cell if isinstance(cell, bytes) else str(cell).encode() for cell in row)


def _journal(data: Path) -> Iterator[bytes]:
    for path in data.rglob("*"):
        if path.is_file() and "journal" in str(path):
            with suppress(FileNotFoundError):  # The node deletes the segments before a snapshot.
                yield path.read_bytes().rstrip(b"\0")


async def markers_on_disk(site: Site) -> dict[str, set[bytes]]:
    """Returns the readable markers by medium. It cancels all jobs so that the history has them."""
    node = site.node
    journal = [*_journal(node.settings.data)]
    await node.raft.consensus.snapshot_now()
    files = [path for path in node.settings.data.rglob("*") if path.is_file()]
    media = {
        "snapshot": [path.read_bytes() for path in files if "snap" in str(path.parent / path.name)],
        "backup": [(await site.backup()).read_bytes()],
    }
    ids = [str(job_id) for job_id in node.raft.state.tables.jobs]
    await site.admin.must("POST", "/v1/jobs/cancel", {"ids": ids})
    media["backup"].append((await site.backup()).read_bytes())  # which flushes the history
    media["history"] = [*_cells(node.settings.data / "history.sqlite")]
    media["journal"] = [*journal, *_journal(node.settings.data)]
    return {
        medium: {
            found for data in some for part in _unpacked(data) for found in MARKER.findall(part)
        }
        for medium, some in media.items()
    }
