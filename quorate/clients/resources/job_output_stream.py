"""Reads the stream of values that a running job sends with `ctx.send`, each once and in order."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any
from urllib.parse import urlencode

import msgspec

from ...errors import JobFailed, NotFound
from ...system.fork_safety import late_import
from ...wire import decoders
from ...wire.parsing.stream_positions import StreamPosition
from ..current_job import waiting_for_others
from ..response_types import JobView
from ..stranded_waits import awaiting, job_lacks_worker
from .job_progress_stream import EventCursor, stream_events
lazy from ...wire.durable import Name
lazy from ..handle import Handle
lazy from ..transport import Transport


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


_read_chunk = decoders.decoder(_Chunk).decode
_read_gap = decoders.decoder(Gap).decode


class Stream[R]:
    """The values that one job streams; see `Handle.stream`. If a loop over the stream is
    interrupted, for example by Unavailable, the next loop resumes at the same position."""

    def __init__(
        self,
        handle: Handle[R],
        transport: Transport,
        step: Name | None,
        *,
        only_new: bool,
        after: str | None = None,
        until: Name | None = None,
    ) -> None:
        if after and StreamPosition.parse(after) is None:
            raise ValueError(f"`after` must be the `position` of a stream, not {after!r:.100}")
        self._handle = handle
        self._transport = transport
        parameters = {"pieces": "new"} if only_new else {}
        self._until = None if until is None else _text_of(until)
        if self._until is not None:
            parameters["until"] = self._until
        self._query = f"?{urlencode(parameters)}" if parameters else ""
        self._step_end: dict[str, Any] | None = None
        self._step_filter = None if step is None else msgspec.json.encode(step)
        self._received_steps: set[bytes] = set()  # The steps whose values the reader has received.
        self._is_resumed = bool(after)  # The reader may have values of any step.
        self._last_step = b""
        self._position = after or None
        self._cursor = EventCursor()
        self._cursor.last_id = after or ""
        self._finished_job: JobView | None = None
        self._result: list[R] = []

    async def __aiter__(self) -> AsyncIterator[Any]:
        if self._finished_job is None and self._step_end is None:
            with waiting_for_others():
                async with awaiting(job_lacks_worker, self._transport, self._handle.id):
                    async for kind, data in stream_events(
                        self._transport, self._handle.id, self._cursor, self._query
                    ):
                        if kind == "end":
                            self._finished_job = decoders.decode(data, type=JobView, strict=False)
                        elif kind == "step":
                            self._step_end = msgspec.json.decode(data)
                        elif kind in ("piece", "restart", "gap"):
                            for item in self._read(kind, data):
                                self._position = self._cursor.last_id.partition("-")[0]
                                yield item
        if self._finished_job is not None:
            self._result = [await self._handle.result_in(self._finished_job)]
        if self._until is not None:
            self._require_completed_step()

    def _require_completed_step(self) -> None:
        job_id = self._handle.id
        end = self._step_end
        if end is None:
            raise NotFound(f"job {job_id} has completed without a step or call {self._until!r}")
        if end["status"] != "completed":
            raise JobFailed(
                end.get("error_message") or f"step {self._until!r} failed",
                job_id=job_id,
                error_type=end.get("error_type"),
                attempt=end.get("attempt", 0),
            )

    def _read(self, kind: str, data: bytes) -> Iterator[Any]:
        if kind == "gap":
            yield _read_gap(data)
            return
        chunk = _read_chunk(data)
        step = bytes(chunk.step)
        if self._step_filter not in (None, step):
            return
        if kind == "piece":
            self._received_steps.add(step)
            self._last_step = step
            yield chunk.value
        elif self._is_resumed or step in self._received_steps:  # Else there is nothing to discard.
            self._received_steps.discard(step)
            yield Restart(_decode_step_name(step))

    @property
    def step(self) -> Any:
        """The name of the step or call that sent the last piece, or None outside of steps."""
        return _decode_step_name(self._last_step)

    @property
    def position(self) -> str | None:
        """The position of the last piece, `Restart` or `Gap`, for `job.stream(after=...)`. It is
        a short text that fits into a URL or an event's id, or None at the start."""
        return self._position

    @property
    def result(self) -> R:
        """Returns the task's result. The stream must have ended."""
        if self._step_end is not None:
            raise asyncio.InvalidStateError(
                "this stream has ended with a step, and not with the job: use `await job.result()`"
            )
        if not self._result:
            raise asyncio.InvalidStateError(
                "the job's result is not available, because its output stream has not ended yet: "
                "read the stream to the end, or use `await job.result()`"
            )
        return self._result[0]


def _text_of(name: Name) -> str:
    """Returns a step's name as a node shows it. Its parts may be UUIDs, dates or enum members."""
    with late_import():
        from ...wire.durable import name_text

    return name_text(msgspec.json.decode(msgspec.json.encode(name)))


def _decode_step_name(step: bytes) -> Any:
    """Decodes a step name, and restores tuples from JSON arrays."""
    return _lists_to_tuples(msgspec.json.decode(step)) if step else None


def _lists_to_tuples(name: Any) -> Any:
    return tuple(map(_lists_to_tuples, name)) if isinstance(name, list) else name
