"""What a running job sends before it returns, as its readers get it: each piece once, in order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import msgspec

from ..current_job import waiting_for_others
from ..views import JobView
from .events import Seen, told_of

if TYPE_CHECKING:
    from ...wire.durable import Name
    from ..handle import Handle
    from ..transport import Transport

R = TypeVar("R")


class Restart(msgspec.Struct, frozen=True):
    """A step begins again, or what stands outside of steps (None): what it has sent is void."""

    step: Any = None


class Gap(msgspec.Struct, frozen=True):
    """No node has the next pieces any more; None: nobody knows how many."""

    pieces: int | None = None


class _Piece(msgspec.Struct):
    value: Any = None
    step: msgspec.Raw = msgspec.Raw(b"")


_read_piece = msgspec.json.Decoder(_Piece).decode
_read_gap = msgspec.json.Decoder(Gap).decode


class Stream(Generic[R]):
    """Of one job; see `Handle.stream`. Another loop over it goes on where the last one was left, as
    by `Unavailable`."""

    def __init__(
        self, handle: Handle[R], transport: Transport, step: Name | None, *, only_new: bool
    ) -> None:
        self._handle = handle
        self._transport = transport
        self._query = "?pieces=new" if only_new else ""
        self._only = None if step is None else msgspec.json.encode(step)
        self._steps: set[bytes] = set()  # that have sent what counts
        self._seen = Seen()
        self._ended: JobView | None = None
        self._result: list[R] = []

    async def __aiter__(self) -> AsyncIterator[Any]:
        if self._ended is None:
            with waiting_for_others():
                async for kind, data in told_of(
                    self._transport, self._handle.id, self._seen, self._query
                ):
                    if kind == "end":
                        self._ended = msgspec.json.decode(data, type=JobView, strict=False)
                    elif kind == "gap":
                        yield _read_gap(data)
                    elif kind in ("piece", "restart"):
                        for told in self._read(kind, data):
                            yield told
        if self._ended is not None:
            self._result = [await self._handle.result_in(self._ended)]

    def _read(self, kind: str, data: bytes) -> Iterator[Any]:
        piece = _read_piece(data)
        step = bytes(piece.step)
        if self._only not in (None, step):
            return
        if kind == "piece":
            self._steps.add(step)
            yield piece.value
        elif step in self._steps:  # else the reader has nothing of it
            self._steps.discard(step)
            yield Restart(_name_in(step))

    @property
    def result(self) -> R:
        """What the task returned, once the stream has ended."""
        if not self._result:
            raise asyncio.InvalidStateError(
                "the stream has not come to its end: read on, or await job.result()"
            )
        return self._result[0]


def _name_in(step: bytes) -> Any:
    """As the job has given it."""
    return _tupled(msgspec.json.decode(step)) if step else None


def _tupled(name: Any) -> Any:
    return tuple(map(_tupled, name)) if isinstance(name, list) else name
