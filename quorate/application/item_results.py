"""`Results`, the parameter type with which a step streams the results of a fan-out."""

import typing
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec

from ..clients.connection.sync_async_bridge import call_blocking
from ..clients.connection.url_paths import path_of
from ..clients.large_outputs import MARK
from ..errors import NonRetryable
from ..wire import decoders
from .arguments.payload_binding import ArgumentDecoder, union_members
lazy from ..clients.client import Client
lazy from ..clients.values.codec import Codec
lazy from .app import Scheduler

PAGE_ITEMS = 500


class Results[T]:
    """The results of a step with `each`, in item order.

    Annotate a step's parameter as `Results[int]`, and loop over it with `async for`, or with `for`
    in a plain function. The results are fetched page by page, so they need not fit into memory.
    `len` gives their number when the step started. In a unit test, pass `Results([1, 2])`.
    """

    def __init__(self, values: Iterable[T] = ()) -> None:
        self._values = [*values]

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[T]:
        return iter(self._values)

    async def __aiter__(self) -> AsyncIterator[T]:
        for value in self._values:
            yield value


class StreamAddress(msgspec.Struct):
    """What the cluster puts into the payload for a `Results` parameter."""

    workflow_id: str
    step: str
    reruns: int
    count: int


class _Item(msgspec.Struct):
    job_id: str
    output: msgspec.Raw
    output_types: str = ""


class _Page(msgspec.Struct):
    items: list[_Item]
    next_cursor: str | None = None


_decode_page = decoders.decoder(_Page).decode


class _StoredResults(Results[Any]):
    def __init__(self, app: Scheduler, address: StreamAddress, codec: Codec) -> None:
        self._app = app
        self._address = address
        self._codec = codec

    def __len__(self) -> int:
        return self._address.count

    def __iter__(self) -> Iterator[Any]:
        client, thread = self._app.sync_parts()
        page, count = _Page([], ""), 0
        while page.next_cursor is not None:
            page = thread.call(self._fetch(client, page.next_cursor, count))
            count += len(page.items)
            for item in page.items:
                yield self._value(item)

    async def __aiter__(self) -> AsyncIterator[Any]:
        page, count = _Page([], ""), 0
        while page.next_cursor is not None:
            page = await self._fetch(self._app.client, page.next_cursor, count)
            count += len(page.items)
            for item in page.items:
                read = partial(self._value, item)
                yield await call_blocking(read) if MARK in bytes(item.output) else read()

    def _value(self, item: _Item) -> Any:
        text = bytes(item.output)
        if MARK in text:
            text = self._app.client.large_outputs.fill(text)
        return self._codec.decode_result(text, item.output_types)

    async def _fetch(self, client: Client, cursor: str, count: int) -> _Page:
        """Fetches the page that follows `count` results."""
        address, transport = self._address, client.transport
        params = {"step": address.step, "reruns": address.reruns, "limit": PAGE_ITEMS}
        path = path_of("workflows", address.workflow_id, "results")
        response = await transport.request("GET", path, params=params | {"cursor": cursor or None})
        page = _decode_page(response.body)
        if page.items:
            await transport.require_shown(page.items[0].job_id)
        if page.next_cursor is None and (total := count + len(page.items)) < address.count:
            raise NonRetryable(
                f"step {address.step} has only {total} of its {address.count} results: rerun it"
            )
        return page


def streamed_type(annotation: Any) -> Any:
    """Returns T for `Results[T]` or `Results[T] | None`, and None for any other annotation."""
    kind, *others = union_members(annotation)
    if others or Results not in (kind, typing.get_origin(kind)):
        return None
    return (*typing.get_args(kind), Any)[0]


def with_streams(
    bind: ArgumentDecoder, streams: Mapping[str, Codec], app: Scheduler
) -> ArgumentDecoder:
    """Returns a decoder that turns the addresses among the arguments into `Results`."""

    def bind_streams(raw: bytes) -> dict[str, Any]:
        arguments = bind(raw)
        for name, codec in streams.items():
            if (address := arguments.get(name)) is not None:
                arguments[name] = _StoredResults(app, address, codec)
        return arguments

    return bind_streams
