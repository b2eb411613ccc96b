"""How far the log has been looked through, for whoever waits for it at a terminal."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

from cluster.backup.logs import stamp_ms, utc

EVERY_S = 0.5
Entry = tuple[int, int | None, bytes]


def told(entries: Iterator[Entry]) -> Iterator[Entry]:
    """The same entries. Since most logs lead up to this minute, the time of an entry tells what is
    left. The line is gone in the end."""
    if not sys.stderr.isatty():
        yield from entries
        return
    width, next_s = 0, time.monotonic() + EVERY_S
    try:
        for entry in entries:
            if time.monotonic() > next_s:
                line = f"log entry {entry[0]:,}, of {utc(stamp_ms(entry[2]))}"
                print(f"\r{line.ljust(width)}", end="", file=sys.stderr, flush=True)
                width, next_s = len(line), time.monotonic() + EVERY_S
            yield entry
    finally:
        if width:
            print(f"\r{' ' * width}\r", end="", file=sys.stderr, flush=True)
