"""What the resources of the client have in common.

A simple one says where it is, what is answered and what is asked for:

    class Snippets(Named[SnippetView]):
        path, view, request = "snippets", SnippetView, SnippetRequest
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Generic, ParamSpec, Protocol, TypeVar

from .. import payloads
from ..connection.paths import path_of
from ..pages import items_of
from ..transport import ATTEMPT_TIMEOUT_SECONDS, Consistency, Transport
from ..views import Page, read

T = TypeVar("T")
V = TypeVar("V")
V_co = TypeVar("V_co", covariant=True)
P = ParamSpec("P")

FEW = 1_000  # jobs, that are dealt with at once
MANY_SECONDS = 60.0  # for an answer about more: the cluster serves others meanwhile


def seconds_for(ids: Sequence[str] | None) -> float:
    """How long to wait for an answer about these jobs; None: about all that fit."""
    return MANY_SECONDS if ids is None or len(ids) > FEW else ATTEMPT_TIMEOUT_SECONDS


class Resource(Generic[V]):
    """What lies under /v1/`path`, and is shown as a `view`."""

    path: str
    view: type[V]

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def _at(self, name: str, *verbs: str) -> str:
        """The path of one of them. ValidationError for a name that no path can have."""
        return path_of(self.path, name, *verbs)

    async def _ask(
        self,
        view: type[T],
        method: str,
        path: str,
        body: object = None,
        *,
        params: Mapping[str, object] | None = None,
        replayable: bool = True,
        headers: Mapping[str, str] | None = None,
        answer_seconds: float = ATTEMPT_TIMEOUT_SECONDS,
    ) -> T:
        """`Transport.request` with any encodable body; the answer as a `view`."""
        raw = None if body is None else payloads.encode(body)
        response = await self._transport.request(
            method, path, raw, params=params, headers=headers, replayable=replayable,
            answer_seconds=answer_seconds,
        )  # fmt: skip
        return read(response.body, view)

    async def _get(self, name: str, consistency: Consistency | None) -> V:
        return await self._ask(
            self.view, "GET", self._at(name), params={"consistency": consistency}
        )

    async def _put(self, name: str, body: object) -> V:
        """Creates one of them, or sets all of it."""
        return await self._ask(self.view, "PUT", self._at(name), body)


class Listed(Resource[V]):
    """A list that is asked for whole."""

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[V]:
        """All of them, by name."""
        return [view async for view in self._all(consistency=consistency)]

    def _all(self, **params: object) -> AsyncIterator[V]:
        pages: type[Page[V]] = Page[self.view]  # type: ignore[name-defined]
        return items_of(self._transport, f"/v1/{self.path}", pages, **params)


class Paged(Listed[V]):
    """A list that may be too long for one answer."""

    async def iterate(
        self, *, page_size: int = 500, consistency: Consistency | None = None
    ) -> AsyncIterator[V]:
        """All of them, by name, page by page."""
        async for view in self._all(limit=page_size, consistency=consistency):
            yield view

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[V]:
        """All of them, by name."""
        return [view async for view in self.iterate(consistency=consistency)]


class Readable(Resource[V]):
    """Things that can be looked at one by one."""

    async def get(self, name: str, *, consistency: Consistency | None = None) -> V:
        """The one of this name."""
        return await self._get(name, consistency)


class Deletable(Resource[V]):
    """Things that can be deleted."""

    async def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        await self._transport.request("DELETE", self._at(name))


class Settable(Protocol[P, V_co]):
    """What is set by requests with the fields P."""

    @property
    def request(self) -> Callable[P, object]: ...
    async def _put(self, name: str, body: object) -> V_co: ...


class Named(Listed[V], Readable[V], Deletable[V]):
    """Things with a name: list, get, set, delete. `request` is the body of `set`, which takes its
    fields as arguments."""

    async def set(self: Settable[P, V], name: str, *args: P.args, **kwargs: P.kwargs) -> V:
        """Creates it, or sets all of it."""
        return await self._put(name, self.request(*args, **kwargs))
