"""The framework with which handlers declare their routes as `Endpoint`s. Routing, request decoding
and the OpenAPI document are derived from those declarations.

A handler gets a decoded `ApiRequest`. It returns a struct, raw JSON bytes or its own response, and
raises `ProblemError` instead of choosing an error status.
"""

import asyncio
import logging
from collections.abc import (
    Awaitable,
    Callable,
    Iterator,
    Mapping,
)
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from types import NoneType
from typing import (
    Annotated,
    Any,
    NamedTuple,
    get_args,
    get_type_hints,
)

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import fields

from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import Encryption
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.api.http.cell_coverage import Cells, check_coverage
from cluster.api.http.client_disconnect import while_connected
from cluster.api.http.consistency import run_with_leader_proof
from cluster.api.http.idempotency import IdempotentResponses, idempotency_key
from cluster.api.http.preconditions import require_known_preconditions
from cluster.api.http.query_decoding import check_path_parameters, decode_query
from cluster.api.http.secret_references_in_body import needs_resolving, resolved_body
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.broker.records import records_of
from cluster.machine.stored.audit.commands import NoteAct
from cluster.services.access.quota_enforcement import SubmissionQuotas
from cluster.services.access.role_permissions import RequiredPermission
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.compressed_bodies import decompressed
from cluster.services.base.decoding import BodyDecoder, SentBodyDecoder, encode_json
from cluster.services.base.errors import (
    ProblemError,
    UnconfirmedChangeError,
    problem_from_rejection,
)
from cluster.services.base.parameters import BODY_BYTES_MAX, Query, ReadQuery
from cluster.services.base.request_context import CURRENT_NODE, TASK_JOBS
from quorate.wire.parsing.job_fields import KEY_CHARACTERS_MAX, PRINTABLE

log = logging.getLogger("quorate.access")

JSON_HEADERS = {"Content-Type": "application/json"}
HISTORY_TEXT = (
    "incomplete: finished jobs may be missing from this response, because the node is "
    "still fetching them from other nodes, or no node has them."
)
NODE_PARTS = web.AppKey("node", NodeParts)
# The job ids in a request's body, for the access log.
BODY_JOB_IDS: web.RequestKey[list[str | int]] = web.RequestKey("body_job_ids", list)
# The body of a compressed request. `request.read()` keeps the bytes that a node forwards.
DECOMPRESSED_BODY: web.RequestKey[bytes] = web.RequestKey("decompressed_body", bytes)
# A follower forwards an oversized request without its body, and names the body's size here.
DROPPED_BYTES_HEADER = "X-Quorate-Dropped-Bytes"
UNKNOWN_BODY_BYTES = 1 << 20  # the assumed size of a body without Content-Length
AUDIT_TARGET_MAX = 200
AUDIT_SECONDS = 5.0  # The longest time that a response waits for the audit entry of its outcome.
AUDIT_POLL_SECONDS = 0.02


SUBMISSIONS: web.AppKey[SubmissionQuotas] = web.AppKey("submissions", SubmissionQuotas)

ENCRYPTION: web.AppKey[Encryption] = web.AppKey("encryption", Encryption)
BULK_TIMEOUT_S = 60.0  # the timeout of clients and forwarding nodes for a bulk request


class Empty(Struct, forbid_unknown_fields=True):
    """An empty request body."""


class ApiRequest[B, Q]:
    """A decoded request, as passed to a handler. `raw` is the undecoded body.

    A request that only the leader may answer has a `proof`. The response is withheld until the
    proof confirms this node's leadership.
    """

    __slots__ = ("body", "node", "proof", "query", "raw", "request")
    proof: LeadershipProof

    def __init__(
        self, node: NodeParts, request: web.Request, raw: bytes, body: B, query: Q
    ) -> None:
        self.node = node
        self.request = request
        self.raw = raw
        self.body = body
        self.query = query

    def path(self, name: str) -> str:
        text = self.request.match_info[name]
        return with_tenant(text) if name == "schedule_id" else text

    def while_connected(self) -> AbstractAsyncContextManager[None]:
        """Returns a context whose block is interrupted when the client disconnects."""
        return while_connected(self.request)

    def has_disconnected(self) -> bool:
        """Returns whether the client has disconnected."""
        transport = self.request.transport
        return transport is None or transport.is_closing()


@dataclass(frozen=True)
class Header:
    """A request or response header, described for the OpenAPI document."""

    name: str
    description: str
    kind: Any = str  # its type, with its limits


IDEMPOTENCY_KEY_HEADER = Header(
    "Idempotency-Key",
    "A string of your choice. For a day, a repeated request with the same key has no "
    "further effect. It gets the first response again, or 409 `already_applied` if the "
    "leader has changed since.",
    Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX, pattern=PRINTABLE)],
)


@dataclass(frozen=True)
class ExtraResponse:
    """An additional success response of an endpoint, with another status or body type."""

    status: int
    answer: type
    when: str


@dataclass(frozen=True)
class Endpoint:
    """One entry of the route table: a method and path with its handler, types and options."""

    method: str
    path: str
    handler: Callable[[Any], Awaitable[Any]]
    summary: str
    tag: str
    need: RequiredPermission  # the required permission
    cells: Cells = Cells.DIVIDED  # The default never lets one cell's answer pass for that of all.
    status: int = 200
    body: type | None = None
    body_optional: bool = False
    query: type[Query] = Query
    answer: type | None = None
    other_responses: tuple[ExtraResponse, ...] = ()
    response_media_type: str = ""  # the media type of an answer that has no struct
    media: tuple[str, ...] = ("application/json", "application/msgpack")
    headers: tuple[Header, ...] = ()
    response_headers: tuple[Header, ...] = ()  # extra headers of a successful response
    # The types of the path parameters that are not plain strings.
    path_parameters: Mapping[str, Any] = field(default_factory=dict, hash=False)
    local: bool = False  # answered by the node itself, never forwarded
    upgrade: bool = False  # a WebSocket: refused instead of forwarded
    decodes: bool = True  # False: the handler reads the body itself
    large: bool = False  # its body may have all of `request_max_bytes`
    fills_memory: bool = False  # The body has many jobs, so it is read only if memory allows.
    is_partial_update: bool = False  # a partial update: omitted fields keep their values
    forward_timeout_s: float = 30.0  # the read timeout when the request is forwarded
    cancels_on_disconnect: bool = False  # Cancel it when the client disconnects. Reads always are.
    is_frequent: bool = False  # frequently used, so it is matched before similar paths
    reads_history: bool = False  # reads the history, and reports if that is incomplete
    reads_leader_memory: bool = False  # so the leader also answers linearizable reads
    # transfers leadership, so followers keep waiting for the old leader
    transfers_leadership: bool = False
    # Whether the request would do harm if it ran twice, so that its Idempotency-Key must prevent
    # that; or a function of the body that says so. Submissions handle their keys themselves.
    needs_idempotency: bool | Callable[[Any], bool] = False
    problems: tuple[str, ...] = ()  # codes worth documenting
    decompresses: bool = False  # The handler gets the body as it was sent, and decompresses it.
    on_refusal: Callable[[web.Request, ProblemError], None] | None = None  # Called on each error.
    # Renders an error for a browser, if people open this route.
    error_page: Callable[[ProblemError], web.Response] | None = None

    @property
    def keeps_body(self) -> bool:
        """Whether the request body is passed on without rewriting its `secret://` references. That
        holds for routes without an API key, whose body is plain data and may be signed, and for
        /v1/steps, where workers resolve the references themselves.
        """
        return self.need.is_open or self.path == "/v1/steps"

    @property
    def is_leader_only(self) -> bool:
        """Whether only the leader may answer, because the request is a write or a dry run."""
        return not (self.local or self.upgrade or issubclass(self.query, ReadQuery))

    def consistency_of(self, request: web.Request) -> str | None:
        """Returns the requested consistency level, unvalidated, or None if this is not a read."""
        if not issubclass(self.query, ReadQuery):
            return None
        default = self.query().consistency
        return request.query.get("consistency", default) if request.query_string else default


def _is_response(kind: Any) -> bool:
    """Returns whether `kind` is an aiohttp response type. `issubclass` would fill the ABC caches of
    all of aiohttp's exception classes, which takes more than 1 MiB."""
    return web.StreamResponse in getattr(kind, "__mro__", ())


def _options_from_hints(handler: Callable[..., Any]) -> dict[str, Any]:
    """Derives the body, query, response type and status from a handler's type annotations."""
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
    """The endpoints of one resource, in order of definition. `path_parameters` gives the types of
    their path parameters, and `cells` is the default of their `Endpoint.cells`."""

    def __init__(
        self,
        tag: str,
        path_parameters: Mapping[str, Any] | None = None,
        *,
        cells: Cells = Cells.DIVIDED,
    ) -> None:
        self._cells = cells
        self._tag = tag
        self._path_parameters = path_parameters or {}
        self._endpoints: list[Endpoint] = []

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._endpoints)

    def add[F: Callable[..., Awaitable[Any]]](
        self,
        method: str,
        path: str,
        summary: str,
        *,
        need: RequiredPermission,
        **extra_options: Any,
    ) -> Callable[[F], F]:
        """Registers the decorated function as an endpoint's handler. A GET accepts `consistency`
        unless it is `local` or a WebSocket. A POST to a path with a parameter may omit its body if
        the body has no required field."""
        is_read = method == "GET" and not (
            extra_options.get("local") or extra_options.get("upgrade")
        )

        is_list = method == "GET" and "{" not in path
        cells = Cells.EACH if is_list and self._cells is Cells.NAMED else self._cells

        def register(handler: F) -> F:
            path_parameters = {
                name: kind for name, kind in self._path_parameters.items() if f"{{{name}}}" in path
            }
            options = {
                **_options_from_hints(handler),
                "path_parameters": path_parameters,
                "cells": cells,
                **extra_options,
            }
            if is_read and options["query"] is Query:
                options["query"] = ReadQuery
            if method == "POST" and "{" in path and options["body"] is not None:
                options.setdefault("body_optional", not _has_required(options["body"]))
            if options.get("needs_idempotency"):
                options["headers"] = (*options.get("headers", ()), IDEMPOTENCY_KEY_HEADER)
                idempotency_problems = ("idempotency_mismatch", "already_applied")
                options["problems"] = (*options.get("problems", ()), *idempotency_problems)
            self._endpoints.append(
                Endpoint(
                    method=method,
                    path=path,
                    handler=handler,
                    summary=summary,
                    tag=self._tag,
                    need=need,
                    **options,
                )
            )
            return handler

        return register


def _matching_order(endpoint: Endpoint) -> tuple[list[bool], bool]:
    return ["{" in part for part in endpoint.path.split("/")], not endpoint.is_frequent


def all_endpoints(package: str, folder: Path, *others: str) -> tuple[Endpoint, ...]:
    """Imports every module below `package` and the `others`, and returns their endpoints in
    matching order: fixed path segments before parameters, and frequently used routes before
    similar ones."""
    folders = {package: [str(folder)], **{name: import_module(name).__path__ for name in others}}
    submodules = (
        each for name, paths in folders.items() for each in walk_packages(paths, f"{name}.")
    )
    # Packages are skipped, because their attribute `routes` may be a submodule.
    modules = (import_module(each.name) for each in submodules if not each.ispkg)
    endpoints = [endpoint for module in modules for endpoint in vars(module).get("routes", ())]
    return tuple(sorted(endpoints, key=_matching_order))


class RouteLocation(NamedTuple):
    """A line of route_locations.txt: a route's methods and path, and the module that defines it."""

    methods: list[str]
    path: str
    module: str


@cache
def route_locations() -> tuple[RouteLocation, ...]:
    """Lists all routes in the order of `all_endpoints`, without importing their modules."""
    lines = Path(__file__).with_name("route_locations.txt").read_text(encoding="utf-8").splitlines()
    rows = map(str.split, lines)
    return tuple(RouteLocation(methods.split(","), path, module) for methods, path, module in rows)


def _job_ids_in(call: ApiRequest[Any, Any]) -> list[str | int]:
    job_id = call.request.match_info.get("job_id")
    return [job_id] if job_id else getattr(call.body, "ids", None) or []


def _may_name_tasks(call: ApiRequest[Any, Any]) -> bool:
    """Returns whether the request may name Celery tasks. Only Celery stores records, so on other
    clusters an unknown id costs no search."""
    has_records = bool(records_of(call.node.raft.state).by_name)
    return has_records and not all(str(each).isdecimal() for each in _job_ids_in(call))


async def _jobs_of_tasks(call: ApiRequest[Any, Any]) -> dict[str, int]:
    from cluster.services.broker.task_ids import jobs_of_tasks

    return await jobs_of_tasks(call.node, _job_ids_in(call))


class EndpointHandler:
    """The aiohttp handler of one endpoint. Middlewares read its `endpoint` attribute.

    The endpoint's module is imported on the first request, because all modules together take
    several MiB and most nodes use only a few.
    """

    __slots__ = (
        *("_body_bytes_max", "_decoder", "_needs_query", "_location", "_node"),
        *("endpoint", "is_loaded"),
    )
    endpoint: Endpoint

    # aiohttp wraps handlers that are no coroutine functions, so an instance offers a bound method.
    def __init__(self, location: RouteLocation, node: NodeParts) -> None:
        self._location = location
        self._node = node
        self.is_loaded = False

    async def load(self) -> None:
        """Imports the endpoint's module in a thread, so that other requests are not blocked."""
        module = await asyncio.to_thread(import_module, self._location.module)
        for row in module.routes:
            if row.path == self._location.path and row.method in self._location.methods:
                self._set_endpoint(row)

    def _set_endpoint(self, endpoint: Endpoint) -> None:
        self._needs_query = _has_required(endpoint.query)
        settings = self._node.settings
        self._body_bytes_max = (
            settings.request_max_bytes
            if endpoint.large
            else min(settings.request_max_bytes, BODY_BYTES_MAX + settings.payload_max_bytes)
        )
        self._decoder: BodyDecoder[Any] | None = None
        if endpoint.body is not None and endpoint.decodes:
            make_decoder = BodyDecoder if endpoint.keeps_body else SentBodyDecoder
            self._decoder = make_decoder(endpoint.body, endpoint.body_optional)
        self.endpoint, self.is_loaded = endpoint, True

    async def serve(self, request: web.Request) -> web.StreamResponse:
        endpoint = self.endpoint
        CURRENT_NODE.set(self._node)
        TASK_JOBS.set(None)
        require_known_preconditions(endpoint, request)
        if endpoint.path_parameters:
            check_path_parameters(request.match_info, endpoint.path_parameters)
        if endpoint.fills_memory:
            size = request.content_length
            if "Content-Encoding" in request.headers:
                size = len(await self.read(request))
            elif size is None:
                size = UNKNOWN_BODY_BYTES
            else:
                self.require_body_size(size)  # Otherwise the lack of memory would hide the cause.
            if self._node.storage.fork_brake.has_fork:
                await self._wait_for_snapshot(size)
            with self._node.vitals.reserve_memory(size) as shortage:
                if shortage is not None:
                    message = f"{shortage}; nothing was applied: send fewer jobs at a time"
                    raise ProblemError("memory_full", message)
                return await self._serve(request)
        return await self._serve(request)

    async def _wait_for_snapshot(self, size: int) -> None:
        """Leaves a body unread while a snapshot needs the memory. Raises ProblemError."""
        try:
            await self._node.storage.fork_brake.until_request_fits(size)
        except TimeoutError:
            message = (
                f"a request of {size >> 10:,} KiB does not fit into the node's memory until a "
                "snapshot is written; nothing was applied: try again later"
            )
            raise ProblemError("overloaded", message) from None

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        endpoint, decoder = self.endpoint, self._decoder
        raw, body = b"", None
        if decoder is not None or not endpoint.decodes:
            raw = await self.read(request)
            if needs_resolving(request, raw) and not endpoint.keeps_body:
                raw = await resolved_body(request, raw)
        if decoder is not None:
            content_type = request.headers.get("Content-Type")
            body = await decoder.read(raw, content_type, self._node.clock)
            if self._node.settings.access_log_file is not None:
                request[BODY_JOB_IDS] = getattr(body, "ids", None) or []
        query = (
            decode_query(request.query, endpoint.query)
            if request.query_string or self._needs_query
            else endpoint.query()
        )
        call = ApiRequest(self._node, request, raw, body, query)
        check_coverage(endpoint, call)
        if endpoint.need.audit_action and SIGNER.get():
            return await _audited(call, endpoint.need, self._answer)
        return await self._answer(call)

    async def _answer(self, call: ApiRequest[Any, Any]) -> web.StreamResponse:
        endpoint = self.endpoint
        if _may_name_tasks(call):
            TASK_JOBS.set(await _jobs_of_tasks(call))
        if endpoint.is_leader_only:
            call.proof = LeadershipProof(self._node.raft, self._node.proposer)
            handler: Callable[[Any], Awaitable[Any]] = (
                self._handle_idempotently if endpoint.needs_idempotency else endpoint.handler
            )
            answer = await run_with_leader_proof(call.proof, partial(handler, call))
        else:
            answer = await endpoint.handler(call)
        if _is_response(type(answer)):
            return answer  # type: ignore[no-any-return]
        return respond(answer, endpoint.status)

    async def _handle_idempotently(self, call: ApiRequest[Any, Any]) -> web.Response:
        endpoint = self.endpoint

        async def handle() -> web.Response:
            answer = await endpoint.handler(call)
            return answer if _is_response(type(answer)) else respond(answer, endpoint.status)

        if callable(endpoint.needs_idempotency) and not endpoint.needs_idempotency(call.body):
            idempotency_key(call.request)  # A malformed key is refused even if it is not needed.
            return await handle()
        return await call.node.singletons.of(IdempotentResponses).run_once(
            self._node, call.request, call.raw, handle
        )

    async def read(self, request: web.Request) -> bytes:
        """Returns the decompressed body. If Content-Length is too large, the body is rejected
        without being read. Call this only after authentication."""
        self.require_body_size(request.content_length or 0)
        if self.endpoint.on_refusal is not None and DROPPED_BYTES_HEADER in request.headers:
            self.require_body_size(self._body_bytes_max + 1)
        raw = await request.read()
        self.require_body_size(len(raw))
        if "Content-Encoding" not in request.headers or self.endpoint.decompresses:
            return raw
        if DECOMPRESSED_BODY not in request:
            encoding = request.headers["Content-Encoding"]
            plain = await asyncio.to_thread(decompressed, raw, encoding, self._body_bytes_max)
            request[DECOMPRESSED_BODY] = plain
        return request[DECOMPRESSED_BODY]

    def decode_json(self, raw: bytes) -> Any:
        """Decodes a small body for a caller that has read it. Raises ProblemError."""
        assert self._decoder is not None
        return self._decoder.decode(raw, None)

    def fits(self, size: int) -> bool:
        return size <= self._body_bytes_max

    def require_body_size(self, size: int) -> None:
        """Raises ProblemError for a body that is too long."""
        if not self.fits(size):
            message = f"the body of this request may have {self._body_bytes_max} bytes at most"
            raise ProblemError("payload_too_large", message)


async def sent_body(request: web.Request) -> bytes:
    """Returns the body that the handler has read, decompressed but not rewritten."""
    return request.get(DECOMPRESSED_BODY) or await request.read()


async def _audited[T](
    call: ApiRequest[Any, Any],
    need: RequiredPermission,
    run: Callable[[ApiRequest[Any, Any]], Awaitable[T]],
) -> T:
    """Runs an operation that is not a command of the state machine, and records it in the audit
    log. The operation and its entry cannot be committed together. One entry therefore records the
    request, so that a crash cannot hide a change, and a second entry records the outcome."""
    node, request, action = call.node, call.request, need.audit_action
    body_text = (await sent_body(request)).decode(errors="replace")  # `call.raw` may have secrets.
    target = " ".join([*request.match_info.values(), body_text])[:AUDIT_TARGET_MAX]
    entry = partial(NoteAct, SIGNER.get(), target=target)
    was_leader = node.raft.is_leader  # A leader whose lease has expired cannot write.
    if was_leader:
        first = entry(action if need.ends_leadership else f"{action} (requested)")
        if isinstance(result := await node.proposer.propose(first), Rejected):
            raise problem_from_rejection(result, about=first)
    try:
        answer = await run(call)
    except UnconfirmedChangeError:
        await _record_outcome(node, entry(f"{action} (unconfirmed)"))
        raise
    except ProblemError as problem:
        if was_leader and node.raft.is_leader and problem.code != "outcome_unknown":
            await _record_outcome(node, entry(f"{action} (refused)"))
        raise
    if not need.ends_leadership:
        await _record_outcome(node, entry(action))
    return answer


async def _record_outcome(node: NodeParts, entry: NoteAct) -> None:
    """Writes an audit entry for an operation that has ended. A failure is only logged, because it
    must not change the operation's response."""
    raft, result = node.raft, None
    with suppress(TimeoutError, NotLeader, OutcomeUnknown, Overloaded):
        async with asyncio.timeout(AUDIT_SECONDS):
            # After an expired lease was lifted, the node needs one round of consensus to lead.
            while raft.leader_id == raft.node_id and not raft.is_leader:  # noqa: ASYNC110
                await asyncio.sleep(AUDIT_POLL_SECONDS)
            result = await node.proposer.propose(entry)
    if result is None or isinstance(result, Rejected):
        log.warning(
            "the entry '%s' by %s may be missing from the audit log, because this node could not "
            "commit it",
            entry.action,
            entry.by,
        )


def respond(answer: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Builds a JSON response. Bytes are sent as they are, and None gives a 204."""
    if answer is None:
        return web.Response(status=204)
    body = answer if isinstance(answer, bytes) else encode_json(answer)
    if headers is None:
        return web.Response(body=body, status=status, headers=JSON_HEADERS)
    return web.Response(body=body, status=status, headers={**JSON_HEADERS, **headers})
