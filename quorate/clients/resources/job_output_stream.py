"""Reads the stream of values that a running job sends with `ctx.send`, each once and in order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import msgspec

from ..current_job import waiting_for_others
from ..response_types import JobView
from .job_progress_stream import EventCursor, events_of

if TYPE_CHECKING:
    from ...wire.durable import Name
    from ..handle import Handle
    from ..transport import Transport

R = TypeVar("R")


class Restart(msgspec.Struct, frozen=True):
    """Tells a stream's reader that `step` is running again, so its earlier values are void. A
    `step` of None means the code outside of steps."""

    step: Any = None


class Gap(msgspec.Struct, frozen=True):
    """Tells a stream's reader that values were lost. `pieces` is their number, if known."""

    pieces: int | None = None


class _Chunk(msgspec.Struct):
    value: Any = None
    step: msgspec.Raw = msgspec.Raw(b"")


_read_chunk = msgspec.json.Decoder(_Chunk).decode
_read_gap = msgspec.json.Decoder(Gap).decode


class Stream(Generic[R]):
    """The values that one job streams; see `Handle.stream`. If a loop over the stream is
    interrupted, for example by Unavailable, the next loop resumes at the same position."""

    def __init__(
        self, handle: Handle[R], transport: Transport, step: Name | None, *, only_new: bool
    ) -> None:
        self._handle = handle
        self._transport = transport
        self._query = "?pieces=new" if only_new else ""
        self._only = None if step is None else msgspec.json.encode(step)
        self._steps: set[bytes] = set()  # The steps whose values the reader has received.
        self._seen = EventCursor()
        self._ended: JobView | None = None
        self._result: list[R] = []

    async def __aiter__(self) -> AsyncIterator[Any]:
        if self._ended is None:
            with waiting_for_others():
                async for kind, data in events_of(
                    self._transport, self._handle.id, self._seen, self._query
                ):
                    if kind == "end":
                        self._ended = msgspec.json.decode(data, type=JobView, strict=False)
                    elif kind == "gap":
                        yield _read_gap(data)
                    elif kind in ("piece", "restart"):
                        for item in self._read(kind, data):
                            yield item
        if self._ended is not None:
            self._result = [await self._handle.result_in(self._ended)]

    def _read(self, kind: str, data: bytes) -> Iterator[Any]:
        chunk = _read_chunk(data)
        step = bytes(chunk.step)
        if self._only not in (None, step):
            return
        if kind == "piece":
            self._steps.add(step)
            yield chunk.value
        elif step in self._steps:  # Otherwise the reader has nothing to discard.
            self._steps.discard(step)
            yield Restart(_name_in(step))

    @property
    def result(self) -> R:
        """Returns the task's result. The stream must have ended."""
        if not self._result:
            raise asyncio.InvalidStateError(
                "the job's result is not available, because its output stream has not ended yet: "
                "read the stream to the end, or use `await job.result()`"
            )
        return self._result[0]


def _name_in(step: bytes) -> Any:
    """Decodes a step name, and restores tuples from JSON arrays."""
    return _tupled(msgspec.json.decode(step)) if step else None


def _tupled(name: Any) -> Any:
    return tuple(map(_tupled, name)) if isinstance(name, list) else name
