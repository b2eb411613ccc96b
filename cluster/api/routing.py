"""One row per endpoint; routing, decoding and the OpenAPI document are all derived from the rows.

A handler gets a `Call` with everything decoded and returns a struct (encoded with the row's
status), raw JSON bytes, or a response of its own. It never looks at statuses of errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from types import NoneType
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar, get_args, get_type_hints

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import fields

from cluster.actors.proposals.leadership_proof import LeadershipProof
from cluster.actors.services import Services
from cluster.api.access.rights import Need
from cluster.api.access.tenants import own
from cluster.api.errors import ProblemError
from cluster.api.http.codec import BodyDecoder, encode_json
from cluster.api.http.consistency import of_leader
from cluster.api.http.idempotency import Answers
from cluster.api.http.queries import check_places, decode_query
from cluster.api.http.secret_markers import needs_resolving, resolved_body
from quorate.wire.parsing.job_fields import KEY_CHARACTERS_MAX, PRINTABLE

B = TypeVar("B")
Q = TypeVar("Q")
F = TypeVar("F", bound=Callable[..., Awaitable[Any]])
T = TypeVar("T")

CONSISTENCY_TEXT = (
    "stale: what the asked node has, even without a majority. leader: what the leader has, without "
    "asking the others. linearizable: all that was acknowledged before the request, confirmed by a "
    "majority, on any node."
)
Consistency = Annotated[
    Literal["stale", "leader", "linearizable"], Meta(description=CONSISTENCY_TEXT)
]
JSON_HEADERS = {"Content-Type": "application/json"}
HISTORY_HEADER = "X-Quorate-History"
HISTORY_TEXT = (
    "incomplete: the answering node is still fetching finished jobs from the others, or nobody has "
    "them; some may be left out here."
)
SERVICES = web.AppKey("services", Services)
# Of a body beside its payload. The longest that any route but the `large` ones can use, which a
# decoder reads in less time than others notice.
BODY_BYTES_MAX = 2 << 20
# A follower forwards an oversized request without its body, and names the body's size here.
DROPPED_BYTES_HEADER = "X-Quorate-Dropped-Bytes"
LARGE_UNKNOWN = 1 << 20  # what a large body is taken for that does not tell its length


class Query(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """What every request takes: nothing."""


class ReadQuery(Query, forbid_unknown_fields=True, frozen=True):
    """What every read of replicated state takes."""

    consistency: Consistency = "leader"


class Empty(Struct, forbid_unknown_fields=True):
    """A body that carries nothing."""


class Kept(dict[type, Any]):
    """What the handlers of an application remember from one request to the next."""

    def of(self, kind: type[T]) -> T:
        """The one of this kind, made when it is first asked for."""
        if kind not in self:
            self[kind] = kind()
        return self[kind]  # type: ignore[no-any-return]

    async def close(self, app: web.Application) -> None:
        for each in self.values():
            if hasattr(each, "close"):
                await each.close()


KEPT = web.AppKey("kept", Kept)


class Call(Generic[B, Q]):
    """One request, decoded. `raw` is the body as it came.

    What only the leader may answer has a `proof`: until it is given, no answer leaves this node."""

    __slots__ = ("body", "proof", "query", "raw", "request", "services")
    proof: LeadershipProof

    def __init__(
        self, services: Services, request: web.Request, raw: bytes, body: B, query: Q
    ) -> None:
        self.services = services
        self.request = request
        self.raw = raw
        self.body = body
        self.query = query

    def path(self, name: str) -> str:
        text = self.request.match_info[name]
        return own(text) if name == "schedule_id" else text

    def kept(self, kind: type[T]) -> T:
        return self.request.app[KEPT].of(kind)

    def is_gone(self) -> bool:
        """Whether the client has left, so that nobody hears the answer."""
        transport = self.request.transport
        return transport is None or transport.is_closing()


@dataclass(frozen=True)
class Header:
    """A request header that an endpoint honours, or one of its answers."""

    name: str
    description: str
    kind: Any = str  # its type, with its limits


ONCE_KEY = Header(
    "Idempotency-Key",
    "A text of your choice. For a day, a request that is repeated with it has no further effect. "
    "It gets the first answer again, or 409 `already_applied` if the leader has changed since.",
    Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX, pattern=PRINTABLE)],
)


@dataclass(frozen=True)
class Also:
    """A success beside the one of the row: another status, or another body with the same."""

    status: int
    answer: type
    when: str


@dataclass(frozen=True)
class Endpoint:
    """A row of the route table."""

    method: str
    path: str
    handler: Callable[[Any], Awaitable[Any]]
    summary: str
    tag: str
    need: Need  # who may use it
    status: int = 200
    body: type | None = None
    body_optional: bool = False
    query: type[Query] = Query
    answer: type | None = None
    also: tuple[Also, ...] = ()
    gives: str = ""  # the media type of an answer that has no struct
    media: tuple[str, ...] = ("application/json", "application/msgpack")
    headers: tuple[Header, ...] = ()
    tells: tuple[Header, ...] = ()  # headers of a success, beside those of every answer
    # Types of what stands in the path, where it is more than a text.
    places: Mapping[str, Any] = field(default_factory=dict, hash=False)
    local: bool = False  # answered by the node itself, never forwarded
    upgrade: bool = False  # a WebSocket: refused instead of forwarded
    decodes: bool = True  # False: the handler reads the body itself
    large: bool = False  # its body may have all of `request_max_bytes`
    fills_memory: bool = False  # with many jobs: it is read where there is room for them
    changes: bool = False  # what the body leaves out stays as it is
    patience_s: float = 30.0  # how long a forwarded request may stay silent
    for_client: bool = False  # of no use once the client has left; reads never are
    often: bool = False  # so much asked for that it is compared before paths like it
    past: bool = False  # tells of finished jobs, and whether some are lacking
    hands_over: bool = False  # ends leadership itself, so the old leader's answer is waited for
    # Whether the request would do harm if it ran twice, so that its Idempotency-Key must prevent
    # that; or a function of the body that says so. Submissions handle their keys themselves.
    once: bool | Callable[[Any], bool] = False
    problems: tuple[str, ...] = ()  # codes worth documenting
    compressed: bool = False  # The handler accepts a Content-Encoding, and decompresses the body.
    on_refusal: Callable[[web.Request, ProblemError], None] | None = None  # Told of each error.

    @property
    def keeps_body(self) -> bool:
        """Whether references to secrets in the body are left as they are. A route that needs no key
        takes only data, which may be signed. Workers resolve the references in steps themselves."""
        return self.need.is_open or self.path == "/v1/steps"

    @property
    def by_leader(self) -> bool:
        """Whether nobody else may answer: it changes something, or asks what a change would do."""
        return not (self.local or self.upgrade or issubclass(self.query, ReadQuery))

    def level_of(self, request: web.Request) -> str | None:
        """How fresh the answer must be, unchecked; None for what reads no replicated state."""
        if not issubclass(self.query, ReadQuery):
            return None
        default = self.query().consistency
        return request.query.get("consistency", default) if request.query_string else default


def _is_response(kind: Any) -> bool:
    """`issubclass` would ask each of aiohttp's errors, and all of them remember for each type that
    it is none of theirs: more than 1 MiB."""
    return web.StreamResponse in getattr(kind, "__mro__", ())


def _said(handler: Callable[..., Any]) -> dict[str, Any]:
    """What the handler's annotations say of a row. An answer that is made by hand, as a response or
    as bytes, has no struct."""
    hints = get_type_hints(handler, include_extras=True)
    answer = hints.pop("return")
    (call,) = hints.values()
    body, query = get_args(call)
    is_struct = answer not in (NoneType, bytes) and not _is_response(answer)
    return {
        "body": None if body is NoneType else body,
        "query": query,
        "answer": answer if is_struct else None,
        "status": 204 if answer is NoneType else 200,
    }


@cache
def _has_required(kind: type[Struct]) -> bool:
    return any(field.required for field in fields(kind))


class Routes:
    """The rows of one resource, in the order of their definition. `places` are the types of what
    stands in their paths, as in `Endpoint`."""

    def __init__(self, tag: str, places: Mapping[str, Any] | None = None) -> None:
        self._tag = tag
        self._places = places or {}
        self._rows: list[Endpoint] = []

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._rows)

    def add(
        self, method: str, path: str, summary: str, *, need: Need, **more: Any
    ) -> Callable[[F], F]:
        """Register the decorated function as the handler of a row. A GET that the node does not
        answer by itself reads replicated state. What is done to a thing that the path names needs
        no body, if that has only options."""
        is_read = method == "GET" and not (more.get("local") or more.get("upgrade"))

        def register(handler: F) -> F:
            places = {name: kind for name, kind in self._places.items() if f"{{{name}}}" in path}
            said = {**_said(handler), "places": places, **more}
            if is_read and said["query"] is Query:
                said["query"] = ReadQuery
            if method == "POST" and "{" in path and said["body"] is not None:
                said.setdefault("body_optional", not _has_required(said["body"]))
            if said.get("once"):
                said["headers"] = (*said.get("headers", ()), ONCE_KEY)
                repeats = ("idempotency_mismatch", "already_applied")
                said["problems"] = (*said.get("problems", ()), *repeats)
            self._rows.append(Endpoint(method, path, handler, summary, self._tag, need, **said))
            return handler

        return register


def _turn(row: Endpoint) -> tuple[list[bool], bool]:
    return ["{" in part for part in row.path.split("/")], not row.often


def all_rows(package: str, folder: Path) -> tuple[Endpoint, ...]:
    """The rows of every module below `package` that has `routes`, in the order in which a request
    is compared with them: a fixed path comes before one with a parameter in the same place, and
    among those like it what is asked often."""
    modules = (import_module(each.name) for each in walk_packages([str(folder)], f"{package}."))
    found = [row for module in modules for row in vars(module).get("routes", ())]
    return tuple(sorted(found, key=_turn))


class Place(NamedTuple):
    """Where a row is found."""

    methods: list[str]
    path: str
    module: str


def places() -> Iterator[Place]:
    """Of all rows in the order of `all_rows`, without loading one."""
    for line in Path(__file__).with_name("places.txt").read_text(encoding="utf-8").splitlines():
        methods, path, module = line.split()
        yield Place(methods.split(","), path, module)


class Served:
    """What aiohttp calls for a row. Callable with the row as `endpoint`, so that middlewares know
    what they are in front of. The first request loads it: all rows take several MiB, and few nodes
    are ever asked for most of them."""

    __slots__ = (
        *("_body_bytes_max", "_decoder", "_needs_query", "_place", "_services"),
        *("endpoint", "is_loaded"),
    )
    endpoint: Endpoint

    # aiohttp wraps handlers that are no coroutine functions, so an instance offers a bound method.
    def __init__(self, place: Place, services: Services) -> None:
        self._place = place
        self._services = services
        self.is_loaded = False

    async def load(self) -> None:
        """In a thread, as others are not to wait for it."""
        module = await asyncio.to_thread(import_module, self._place.module)
        for row in module.routes:
            if row.path == self._place.path and row.method in self._place.methods:
                self._take(row)

    def _take(self, endpoint: Endpoint) -> None:
        self._needs_query = _has_required(endpoint.query)
        settings = self._services.settings
        self._body_bytes_max = (
            settings.request_max_bytes
            if endpoint.large
            else min(settings.request_max_bytes, BODY_BYTES_MAX + settings.payload_max_bytes)
        )
        self._decoder: BodyDecoder[Any] | None = None
        if endpoint.body is not None and endpoint.decodes:
            self._decoder = BodyDecoder(endpoint.body, endpoint.body_optional)
        self.endpoint, self.is_loaded = endpoint, True

    async def serve(self, request: web.Request) -> web.StreamResponse:
        endpoint = self.endpoint
        if endpoint.places:
            check_places(request.match_info, endpoint.places)
        if endpoint.fills_memory:
            size = request.content_length
            with self._services.vitals.taking_in(LARGE_UNKNOWN if size is None else size) as lacks:
                if lacks is not None:
                    told = f"{lacks}; nothing was applied: send fewer jobs at a time"
                    raise ProblemError("memory_full", told)
                return await self._serve(request)
        return await self._serve(request)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        endpoint, decoder = self.endpoint, self._decoder
        raw, body = b"", None
        if decoder is not None or not endpoint.decodes:
            raw = await self._read(request)
            if needs_resolving(request, raw) and not endpoint.keeps_body:
                raw = await resolved_body(request, raw)
        if decoder is not None:
            kind = request.headers.get("Content-Type")
            body = await decoder.read(raw, kind, self._services.clock)
        query = (
            decode_query(request.query, endpoint.query)
            if request.query_string or self._needs_query
            else endpoint.query()
        )
        call = Call(self._services, request, raw, body, query)
        if endpoint.by_leader:
            call.proof = LeadershipProof(self._services.raft, self._services.proposer)
            handler: Callable[[Any], Awaitable[Any]] = (
                self._once if endpoint.once else endpoint.handler
            )
            answer = await of_leader(call.proof, partial(handler, call))
        else:
            answer = await endpoint.handler(call)
        if _is_response(type(answer)):
            return answer  # type: ignore[no-any-return]
        return respond(answer, endpoint.status)

    async def _once(self, call: Call[Any, Any]) -> web.Response:
        endpoint = self.endpoint

        async def handle() -> web.Response:
            answer = await endpoint.handler(call)
            return answer if _is_response(type(answer)) else respond(answer, endpoint.status)

        if callable(endpoint.once) and not endpoint.once(call.body):
            return await handle()
        return await call.kept(Answers).once(self._services, call.request, call.raw, handle)

    async def _read(self, request: web.Request) -> bytes:
        """The body. One that is too long is refused before it has come, if it tells its length."""
        self.require_fit(request.content_length or 0)
        if self.endpoint.on_refusal is not None and DROPPED_BYTES_HEADER in request.headers:
            self.require_fit(self._body_bytes_max + 1)
        raw = await request.read()
        self.require_fit(len(raw))
        return raw

    def fits(self, size: int) -> bool:
        return size <= self._body_bytes_max

    def require_fit(self, size: int) -> None:
        """Raises ProblemError for a body that is too long."""
        if not self.fits(size):
            told = f"the body of this request may have {self._body_bytes_max} bytes"
            raise ProblemError("payload_too_large", told)


def respond(answer: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """A JSON answer; bytes are taken as JSON text."""
    if answer is None:
        return web.Response(status=204)
    body = answer if isinstance(answer, bytes) else encode_json(answer)
    if headers is None:
        return web.Response(body=body, status=status, headers=JSON_HEADERS)
    return web.Response(body=body, status=status, headers={**JSON_HEADERS, **headers})
