"""What a running job sends to its readers before it returns: see `Context.send`.

Pieces are numbered in the order in which they were sent, by the worker, which keeps the last of
them for a leader that has not heard them. A job that is too far ahead of the cluster waits.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from ...clients import payloads
from ...errors import NonRetryable
from .step_threads import STEP

if TYPE_CHECKING:
    from ..context import Context

PIECE_BYTES_MAX = 256 << 10
AHEAD_BYTES = 256 << 10  # of the cluster; then the next piece waits
AHEAD_BYTES_MAX = 640 << 10  # for who does not wait
KEPT_BYTES = 1 << 20  # for the next leader; more than any job may be ahead
ITEM_BYTES = 64  # that a piece takes beside its text
GROUP_BYTES = 128 << 10  # said at a time
LOOK_SECONDS = 0.1  # a thread that waits looks whether its job was stopped


class PieceRefused(NonRetryable):
    """It is too large, or sent without waiting for earlier ones."""

    code = "piece_refused"


class _Done:
    """To be awaited or not: nothing is left to wait for."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


DONE = _Done()


def send(context: Context, piece: Any) -> Awaitable[None]:
    """See `Context.send`."""
    text = payloads.encode_result(piece)
    if len(text) > PIECE_BYTES_MAX:
        raise PieceRefused(
            f"a piece has at most {PIECE_BYTES_MAX >> 10} KiB, this one {len(text) >> 10}: send it "
            "in parts, or return it"
        )
    step = b""
    if context.has_steps and (running := STEP.get()) is not None:
        step = running.key
    return context.pass_piece(step, text)


class Group(NamedTuple):
    """Pieces in a row, as they are said. `restarts`: none, but the step begins again."""

    number: int  # of the first
    texts: list[bytes]
    step: bytes
    restarts: bool


class _Item(NamedTuple):
    step: bytes  # its name as JSON; empty outside of steps
    text: bytes | None  # None: the step begins again
    end: int  # so many bytes were sent by then


class Sending:
    """The pieces of one attempt. Any thread adds to them; the rest is for the worker's loop."""

    def __init__(self, attempt: int, tell: Callable[[Sending], None]) -> None:
        """`tell` is called, from any thread, when there is something to take."""
        self.is_over = False
        self.said = 1  # the next number to say
        self._attempt = attempt
        self._tell = tell
        self._lock = threading.Lock()
        self._new: deque[_Item] = deque()
        self._is_told = False
        self._put_bytes = self._taken_bytes = 0
        self._kept: list[_Item] = []
        self._first = 1  # number of the first that is kept
        self._steps: set[bytes] = set()  # that have sent something in this attempt
        self._news: list[asyncio.Future[None]] = []
        self._room = threading.Event()

    # -- the job ---------------------------------------------------------------------------------

    def put(self, step: bytes, text: bytes | None) -> None:
        """Queues a piece; None: what this step has sent is void."""
        with self._lock:
            if self._put_bytes - self._taken_bytes > AHEAD_BYTES_MAX:
                raise PieceRefused(
                    "the job sends faster than the cluster takes it: write `await ctx.send(...)`, "
                    "which waits until there is room"
                )
            self._put_bytes += ITEM_BYTES + len(text or b"")
            self._new.append(_Item(step, text, self._put_bytes))
            was_told, self._is_told = self._is_told, True
        if not was_told:
            self._tell(self)

    @property
    def has_room(self) -> bool:
        return self._put_bytes - self._taken_bytes < AHEAD_BYTES

    async def room(self) -> None:
        while not self.has_room:
            await self._next_news()

    def wait_room(self, context: Context) -> None:
        """The same in a thread; also ends when the job has to stop."""
        while not (self.has_room or context.cancelled):
            self._room.clear()
            if not self.has_room:
                self._room.wait(LOOK_SECONDS)

    async def taken(self) -> None:
        """Returns once the cluster has all of it."""
        while self._taken_bytes < self._put_bytes:
            await self._next_news()

    async def _next_news(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._news.append(future)
        await future

    # -- the worker ------------------------------------------------------------------------------

    def number(self, mask: Callable[[bytes], bytes]) -> None:
        """Gives what is new its numbers."""
        with self._lock:
            new, self._new, self._is_told = self._new, deque(), False
        for item in new:
            is_first = item.step not in self._steps
            self._steps.add(item.step)
            if is_first and self._attempt > 1 and item.text is not None:
                # An earlier one may have come as far. The cluster knows whether it has sent.
                self._kept.append(_Item(item.step, None, item.end))
            masked = item.text if item.text is None else mask(item.text)
            self._kept.append(item._replace(text=masked))
        self._cut()

    def _cut(self) -> None:
        """What was taken may go; many at a time, as the rest of the list moves."""
        kept = self._kept
        if not kept or kept[-1].end - kept[0].end <= KEPT_BYTES:
            return
        keep_from = kept[-1].end - KEPT_BYTES * 15 // 16
        count = next(at for at, item in enumerate(kept) if item.end >= keep_from)
        del kept[:count]
        self._first += count
        self.said = max(self.said, self._first)

    def unsaid(self) -> Iterator[Group]:
        """What is to be said next, in parts."""
        while (at := self.said - self._first) < len(self._kept):
            group, size = Group(self.said, [], self._kept[at].step, self._kept[at].text is None), 0
            for step, text, _ in self._kept[at : at + GROUP_BYTES // ITEM_BYTES]:
                if group.restarts:
                    break
                if text is None or step != group.step or size > GROUP_BYTES:
                    break
                group.texts.append(text)
                size += len(text) + ITEM_BYTES
            self.said += 1 if group.restarts else len(group.texts)
            yield group

    def say_again(self, number: int = 1) -> None:
        """The node lacks all from this one on."""
        self.said = max(number, self._first)

    @property
    def end(self) -> int:
        """The number after that of the last piece."""
        return self._first + len(self._kept)

    @property
    def oldest(self) -> int:
        """The number of the first piece that is still here."""
        return self._first

    def took(self, number: int) -> None:
        """The cluster has all up to this one."""
        if 0 <= number - self._first < len(self._kept):
            self._taken_bytes = max(self._taken_bytes, self._kept[number - self._first].end)
        self._tell_news()

    def drop(self) -> None:
        """Nobody takes it."""
        with self._lock:
            self._new.clear()
            self._is_told = False
            self._taken_bytes = self._put_bytes
        self._tell_news()

    def _tell_news(self) -> None:
        news, self._news = self._news, []
        for future in news:
            if not future.done():
                future.set_result(None)
        if self.has_room:
            self._room.set()

    @property
    def kept_bytes(self) -> int:
        return self._kept[-1].end - self._kept[0].end if self._kept else 0


def void(context: Context, step: bytes) -> None:
    """The step runs again: what it has sent does not count."""
    if (sending := context.sending) is not None:
        sending.put(step, None)
    elif context.attempt > 1:  # An earlier attempt may have sent something.
        context.pass_piece(step, None)


async def settled(context: Context) -> None:
    """A step ends after what it has sent: attempts that find it saved send nothing."""
    if (sending := context.sending) is not None:
        await sending.taken()
