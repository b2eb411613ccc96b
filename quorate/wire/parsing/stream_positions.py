"""The text of a reader's position in a job's stream, which begins the id of each event.

`p2.7` is after chunk 7 of the job's attempt 2. `p2.7_4_3.1.20` adds that the reader has reached 4
of the job's streamed calls, and is still following call 3, after chunk 20 of its attempt 1.
A cluster that was restored from a backup appends its incarnation, as in `p2.7r4096`.
"""

import re
from typing import NamedTuple

OPEN_CALLS_MAX = 32  # The calls that a reader follows at once. This bounds the length of the text.

_NUMBER = "[0-9]{1,9}"
_PLACE = rf"{_NUMBER}\.{_NUMBER}"
_CALLS = rf"_{_NUMBER}(_{_NUMBER}\.{_PLACE}){{0,{OPEN_CALLS_MAX}}}"
_POSITION = re.compile(rf"p{_PLACE}({_CALLS})?(r[0-9]{{1,20}})?")


class StreamPosition(NamedTuple):
    place: tuple[int, int] = (0, 0)  # The attempt and number of the job's own last chunk.
    calls_reached: int = 0
    open_calls: tuple[tuple[int, tuple[int, int]], ...] = ()  # The number and place of each.
    incarnation: int = 0

    @classmethod
    def parse(cls, text: str) -> StreamPosition | None:
        """Returns None if the text is not a position."""
        if not _POSITION.fullmatch(text):
            return None
        places, _, incarnation = text[1:].partition("r")
        place, *rest = ([*map(int, part.split("."))] for part in places.split("_"))
        calls_reached = rest[0][0] if rest else 0
        open_calls = tuple((call, (attempt, number)) for call, attempt, number in rest[1:])
        return cls((place[0], place[1]), calls_reached, open_calls, int(incarnation or 0))

    def text(self) -> bytes:
        """Returns the text without the incarnation, which the node appends."""
        return b"p%d.%d" % self.place + self.text_of_calls()

    def text_of_calls(self) -> bytes:
        if not self.calls_reached:
            return b""
        open_calls = (b"_%d.%d.%d" % (call, *place) for call, place in self.open_calls)
        return b"_%d" % self.calls_reached + b"".join(open_calls)
