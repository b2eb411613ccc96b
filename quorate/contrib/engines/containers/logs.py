"""Reads a container's log, which the engine sends as frames of one line or part of a line.

Each frame starts with its timestamp. Timestamps alone cannot mark a position: stdout and stderr may
be stored out of order, and Podman reports whole seconds. A position is therefore a second, the
number of frames read from that second on, and the newest timestamp among them. The count skips the
frames that the engine sends again. The timestamp ends the skipping if the log has been rotated.
"""

import re
from asyncio import IncompleteReadError
from collections.abc import AsyncIterator
from datetime import datetime
from functools import lru_cache
from typing import Protocol

from ..base import EngineUnavailable, OutputLine

HEAD_BYTES = 8  # The stream, three zeros, and the length of the frame.
STDERR, ENGINE_ERROR = 2, 3
NS_PER_SECOND = 1_000_000_000
OVERLAP_SECONDS = 5  # How much older a line can be than a line that was stored before it.
LINE_BYTES_MAX = 64 * 1024  # Longer lines are split.

_TIME = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d) ")


class Readable(Protocol):
    """The body of a response."""

    async def readexactly(self, n: int) -> bytes: ...


class Place:
    """A position in a log, which advances while one response is read."""

    def __init__(self, text: str = "") -> None:
        counted, _, newest = text.partition("@")
        since, _, count = counted.partition(":")
        self.since = int(since or 0)
        self._frames_to_skip = int(count or 0)  # Frames from `since` on that were already read.
        self._newest = int(newest or 0)  # In nanoseconds. Checkpoints may lack it.
        self._counts: dict[int, int] = {}  # Frames per second.
        self._count = 0

    def pass_frame(self, time: int) -> bool:
        """Advances over a frame with this timestamp. Returns False if it was already read."""
        second = time // NS_PER_SECOND
        if not self.since:
            self.since = second - OVERLAP_SECONDS
        if second >= self.since:
            self._counts[second] = self._counts.get(second, 0) + 1
            self._count += 1
        if self._frames_to_skip and not 0 < self._newest < time:
            self._frames_to_skip -= 1
            return False
        self._frames_to_skip, self._newest = 0, max(self._newest, time)
        if second > self.since + 2 * OVERLAP_SECONDS:
            self.since = second - OVERLAP_SECONDS
            for old in [each for each in self._counts if each < self.since]:
                self._count -= self._counts.pop(old)
        return True

    def __str__(self) -> str:
        return f"{self.since}:{self._count}@{self._newest}"


@lru_cache(maxsize=16)
def _second(time: bytes, zone: bytes) -> int:
    return int(datetime.fromisoformat((time + zone).decode()).timestamp())


def parse_log_timestamp(frame: bytes) -> tuple[int, int]:
    """Returns the timestamp in nanoseconds and the offset of the text, or zeros if it has none."""
    match = _TIME.match(frame)
    if match is None:
        return 0, 0
    time, fraction, zone = match.groups()
    return _second(time, zone) * NS_PER_SECOND + int((fraction or b"").ljust(9, b"0")), match.end()


class LogReader:
    """Joins frames into lines. It keeps incomplete lines from one response to the next."""

    def __init__(self, after: str) -> None:
        self._position = after  # The position after the last frame.
        self._partial_lines = {False: b"", True: b""}  # For stdout and for stderr.

    @property
    def since(self) -> int:
        """The Unix time in seconds from which to request the log next, or 0 for the whole log."""
        return Place(self._position).since

    async def lines(self, body: Readable) -> AsyncIterator[OutputLine]:
        """Yields the new lines of a response. Raises EngineUnavailable if the response is
        damaged."""
        position = Place(self._position)
        while True:
            header = b""
            try:
                header = await body.readexactly(HEAD_BYTES)
                frame = await body.readexactly(int.from_bytes(header[4:]))
            except IncompleteReadError as error:
                if header or error.partial:
                    raise EngineUnavailable(
                        "The container's log stream was cut off in the middle of a frame."
                    ) from None
                return
            if header[0] == ENGINE_ERROR:
                raise EngineUnavailable(frame.decode(errors="replace").strip()[:500])
            time, start = parse_log_timestamp(frame)
            if not time or not position.pass_frame(time):
                continue
            self._position, is_error = str(position), header[0] == STDERR
            text = self._partial_lines[is_error] = self._partial_lines[is_error] + frame[start:]
            if text.endswith(b"\n") or len(text) > LINE_BYTES_MAX:
                yield self._line(is_error)

    def rest(self) -> list[OutputLine]:
        """Returns the lines that the program left without a line break when it ended."""
        return [self._line(is_error) for is_error in (False, True) if self._partial_lines[is_error]]

    def _line(self, is_error: bool) -> OutputLine:
        text, self._partial_lines[is_error] = self._partial_lines[is_error], b""
        return OutputLine(text.rstrip(b"\r\n").decode(errors="replace"), self._position, is_error)
