"""Sends every variant of every site (place in a request) of a route, and reports the faults."""

import logging
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from itertools import product
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec
from input_meter import Meter
from input_node import Node, Reply, Request
from input_values import Schema, Schemas, Site, Size, Variant, is_free_form, numbers, texts
from input_world import (
    AMPLIFIERS,
    EXAMPLES,
    HEADERS,
    HOOK_HEADERS,
    PATH_PARTS,
    QUERIES,
    READ_LIKE,
    USES,
    Things,
)
from jsonschema import Draft202012Validator

# One turn of the loop may take about a tenth of a second, which delays no heartbeat noticeably.
LINES_MAX = 1_000_000
# Decoded JSON takes up to about 30 times its text, and a request exists in a few forms at once.
MEMORY_FACTOR, MEMORY_BYTES = 100, 8 << 20
LARGE_BYTES = 1_000  # From this size on, and for large numbers, memory is traced.
URL_CHARACTERS = 2_000  # Also as emoji, a text fits the 8 kB that a request line may have.
SLOW_TO_TRACE = re.compile(r" deep$|^\d{4,} (equal|different) items$|^\d{5,} entries$")
# These take seconds each. A field gets them once per route, although follow-up jobs repeat it.
LARGEST = re.compile(r"\d{3} deep$|^\d{5,} (entries|\w+ items)$|^a long list$")
AWKWARD_NAMES = (" a", "a\tb", "a b", "\u65e5", "a" * 128, "a" * 600)
PAGE = 2  # Lists are read with this limit, so that earlier variants are not read again.
# These report that something outside of the node is missing, not that the input broke the node.
EXTERNAL = (b'"issuer_unavailable"', b'"import_unavailable"', b'"encryption_unavailable"')

SERVER_ERROR, HOLDS_LOOP, MULTIPLIES = "server error", "holds the loop", "multiplies in memory"
ACCEPTS_FORBIDDEN, NO_VALID_REQUEST = "accepts what its schema forbids", "no valid request"
REFUSES_ALLOWED = "refuses a name that its schema allows"


class Finding(NamedTuple):
    kind: str
    route: str
    site: str
    variant: str
    detail: str

    def __str__(self) -> str:
        return f"{self.route}: {self.kind} with {self.variant} at {self.site}: {self.detail}"


class Route(NamedTuple):
    method: str
    path: str
    operation: Mapping[str, Any]

    @property
    def name(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def resource(self) -> str:
        return self.path.removeprefix("/v1").split("/")[1]

    @property
    def body(self) -> Schema | None:
        content = self.operation.get("requestBody", {}).get("content", {})
        return content.get("application/json", {}).get("schema")

    def parameters(self, place: str) -> list[Mapping[str, Any]]:
        return [each for each in self.operation["parameters"] if each["in"] == place]


def routes_of(document: Mapping[str, Any]) -> list[Route]:
    return [
        Route(method.upper(), path, operation)
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    ]


class Plan:
    """What to send to which route. Many routes share fields and parameters, and the quick sweep
    varies each of them under one route only, its owner. The deep sweep varies them everywhere."""

    def __init__(self, document: Mapping[str, Any], routes: list[Route], size: Size) -> None:
        self.size = size
        self.schemas = Schemas(document["components"]["schemas"], EXAMPLES, size)
        self.reads = [route for route in routes_of(document) if _is_plain_read(route)]
        self.owners: dict[str, str] = {}
        for route in routes:
            keys = [_parameter_key(route, each) for each in route.operation["parameters"]]
            keys += map(_site_key, self.schemas.sites(route.body, []) if route.body else ())
            for key in keys:
                self.owners.setdefault(key, route.name)


def _site_key(site: Site) -> str:
    component, _, field = site.field.partition(".")
    component = READ_LIKE.get(component, component)
    return f"{component}.{field} {site.schema.get('type')} {site.schema.get('title')}"


def _parameter_key(route: Route, parameter: Mapping[str, Any]) -> str:
    """The routes of a resource share the code that reads headers and ids."""
    name = parameter["name"]
    if name == "consistency":
        return name
    is_shared = parameter["in"] == "header" or (parameter["in"] == "path" and name.endswith("_id"))
    return f"{route.resource} {route.method} {name}" if is_shared else f"{route.name} {name}"


class Draft(NamedTuple):
    """A request whose texts may still name things, such as <job>. Parts are percent-encoded."""

    parts: Mapping[str, str]
    query: Mapping[str, Any]
    headers: Mapping[str, str]
    body: Any


class _Errors(logging.Handler):
    """Collects what the node logs as an error: a bug that a 2xx answer or an actor would hide."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        trace, place = error and error.__traceback__, ""
        while trace is not None:
            code = trace.tb_frame.f_code
            if "site-packages" not in code.co_filename:
                place = f" in {code.co_filename.rpartition('/')[2]}:{trace.tb_lineno}"
            trace = trace.tb_next
        self.texts.append(f"{record.getMessage():.80}: {error!r:.200}{place}")


class Sweep:
    """`keys` are the headers of the callers: the first one that may use a route varies it, and the
    last one, which may not see payloads, repeats the main reads."""

    def __init__(self, node: Node, plan: Plan, keys: list[dict[str, str]], meter: Meter) -> None:
        self.findings: list[Finding] = []
        self.requests = 0
        self._node, self._plan, self._keys, self._meter = node, plan, keys, meter
        self._schemas, self._size = plan.schemas, plan.size
        self._key = keys[0]
        self._things = {id(key): Things(node, key, keys[-2]) for key in keys}
        self._errors = _Errors()

    async def run(self, route: Route, *, needs_valid: bool = True) -> None:
        logging.getLogger().addHandler(self._errors)
        try:
            valid = self._valid(route)
            if (refusal := await self._choose_key(route, valid)) and needs_valid:
                self.findings.append(Finding(NO_VALID_REQUEST, route.name, "", "", refusal))
                return
            for site, variant, draft in self._drafts(route, valid):
                await self._try(route, site, variant, draft)
        except LookupError as error:
            self.findings.append(Finding(NO_VALID_REQUEST, route.name, "", "", str(error)))
        finally:
            logging.getLogger().removeHandler(self._errors)

    async def try_names(self, route: Route) -> None:
        """Reports the awkward names in a path that its schema allows but the node calls invalid."""
        valid = self._valid(route)
        if await self._choose_key(route, valid):
            return
        for parameter, name in product(route.parameters("path"), AWKWARD_NAMES):
            if not Draft202012Validator(parameter["schema"]).is_valid(name):
                continue
            parts = {**valid.parts, parameter["name"]: quote(name, safe="")}
            reply = await self._node.send(await self._request(route, valid._replace(parts=parts)))
            self._things[id(self._key)].forget()
            if reply.status == 422:
                place = route.name, parameter["name"], f"{name!r:.20}"
                self.findings.append(Finding(REFUSES_ALLOWED, *place, reply.json["detail"]))

    # -- what to send ----------------------------------------------------------------------------

    def _valid(self, route: Route) -> Draft:
        parts = {each["name"]: _path_part(route, each["name"]) for each in route.parameters("path")}
        required = [each for each in route.parameters("query") if each.get("required")]
        query = {each["name"]: self._schemas.examples(each["schema"])[0] for each in required}
        body = None if route.body is None else self._schemas.examples(route.body)[0]
        query |= QUERIES.get(route.name, {})
        return Draft(parts, query, HEADERS.get(route.name, {}), body)

    async def _choose_key(self, route: Route, valid: Draft) -> str:
        """Returns why the valid request is refused, if it is. This also loads the route."""
        refusal = ""
        for key in self._keys[:-1]:
            self._key = key
            self._things[id(self._key)].forget()
            try:
                reply = await self._node.send(await self._request(route, valid))
            except LookupError as error:
                refusal = str(error)
                continue
            finally:
                self._things[id(self._key)].forget()
                self._errors.texts.clear()
            refusal = "" if reply.is_accepted else f"{reply.status} {reply.body[:300]!r}"
            if reply.status != 403:
                break
        return refusal

    def _drafts(self, route: Route, valid: Draft) -> Iterator[tuple[str, Variant, Draft]]:
        varied = set[str]()

        def is_mine(key: str) -> bool:
            is_first = key not in varied and self._plan.owners[key] == route.name
            varied.add(key)
            return is_first or self._size.is_deep

        for each in route.operation["parameters"]:
            if not is_mine(_parameter_key(route, each)):
                continue
            name, place = each["name"], each["in"]
            field = {"path": "parts", "query": "query", "header": "headers"}[place]
            for variant in self._parameter_variants(each["schema"], place):
                changed = {**getattr(valid, field), name: variant.value}
                yield f"{place} {name}", variant, valid._replace(**{field: changed})
        if route.body is None and route.method == "POST":
            # It may read a body that the document does not describe.
            for variant in self._schemas.free_form():
                yield "body", variant, valid._replace(body=variant.value)
        for site in self._schemas.sites(route.body, []) if route.body else ():
            is_free = is_free_form(site.schema)
            is_repeat = _site_key(site) in varied
            if is_mine(_site_key(site)):
                variants = self._schemas.variants(site)
                if is_repeat:
                    variants = (each for each in variants if not LARGEST.search(each.name))
            else:  # Each route stores and shows free-form values in its own way.
                variants = self._schemas.unreadable() if is_free else iter(())
            for variant in variants:
                yield site.pointer, variant, valid._replace(body=site.put(variant.value))
            if is_free and route.name in AMPLIFIERS:
                parts = dict.fromkeys(valid.parts, AMPLIFIERS[route.name])
                for variant in self._schemas.large():
                    draft = valid._replace(parts=parts, body=site.put(variant.value))
                    yield f"{site.pointer} of {AMPLIFIERS[route.name]}", variant, draft

    def _parameter_variants(self, schema: Schema, place: str) -> Iterator[Variant]:
        """Yields the variants of a parameter, encoded as they appear in the request."""
        for each in self._schemas.alternatives(schema):
            kind = each.get("type")
            if kind == "array":
                yield from self._parameter_variants(each["items"], place)
                count = each.get("maxItems", 500)
                yield Variant(f"{count} items", [f"a{n}:1" for n in range(count)])
            elif "enum" in each or kind == "boolean":
                yield from (Variant(f"{v}", f"{v}") for v in each.get("enum", ["true"]))
            elif kind in ("integer", "number"):
                yield from (Variant(one.name, quote(one.name)) for one in numbers(each))
                yield from (Variant(text, text) for text in ("1e999", "nan", "9" * 5_000))
            else:
                for one in texts(each, "<thing>", URL_CHARACTERS):
                    if place != "header":
                        yield one._replace(value=quote(one.value, safe=""))
                    elif "\0" not in one.value:
                        yield one
                invalid = "a\udced\udca0\udcbc" if place == "header" else "a%ED%A0%BC"
                yield Variant("lone surrogate", invalid)
                if "maxLength" not in each:  # Python refuses to convert more than 4,300 digits.
                    yield Variant("5,000 digits", "9" * 5_000)

    async def _request(self, route: Route, draft: Draft) -> Request:
        things = self._things[id(self._key)]
        pairs = [
            f"{name}={each}"
            for name, value in draft.query.items()
            for each in (value if isinstance(value, list) else [value])
        ]
        target = route.path.format(**draft.parts) + ("?" + "&".join(pairs) if pairs else "")
        target = (await things.fill(target.encode())).decode()
        has_body = route.body is not None or draft.body is not None
        body = await things.fill(msgspec.json.encode(draft.body)) if has_body else b""
        return Request(route.method, target, body, {**self._key, **draft.headers})

    # -- what to check ---------------------------------------------------------------------------

    async def _try(self, route: Route, site: str, variant: Variant, draft: Draft) -> None:
        def report(kind: str, detail: str) -> None:
            self.findings.append(Finding(kind, route.name, site, variant.name[:40], detail))

        request = await self._request(route, draft)
        size = len(request.target) + len(request.body)
        is_large = size >= LARGE_BYTES or bool(re.fullmatch(r"[1-9][\d.e+]{2,}", variant.name))
        # Tracing memory makes the longest lists and the deepest recursions take seconds each.
        is_traced = is_large and (self._size.is_deep or not SLOW_TO_TRACE.search(variant.name))
        may_wait = bool(re.search(r"[ /]wait(_seconds)?$", site)) and "moves" not in site
        is_moment = bool(re.match(r"\d{4}-", variant.name))
        is_plain = isinstance(variant.value, str | bool) and not is_moment
        if is_large or not is_plain or self._size.is_deep:
            traced_size = size if is_traced else 0
            reply, faults = await self._measure(request, traced_size, may_wait=may_wait)
        else:  # Only the deep sweep counts the lines that a short text or a switch costs.
            self.requests += 1
            reply = await self._node.send(request, may_wait=may_wait)
            faults = self._failures(reply)
        for kind, detail in faults:
            report(kind, detail)
        if variant.is_forbidden and reply.is_accepted and b'"validation"' not in reply.body:
            report(ACCEPTS_FORBIDDEN, f"{reply.status}")
        if route.method == "GET" or 400 <= reply.status < 500:
            return
        # A write that failed with a 5xx may have been stored all the same.
        # Names, choices and switches rarely break a read, so they get the main reads only.
        for later in await self._follow_ups(route, request, reply, is_plain=is_plain):
            if is_large and (size >= 10 * LARGE_BYTES or not is_plain):
                _, faults = await self._measure(later, 0)
            else:
                self.requests += 1
                faults = self._failures(await self._node.send(later))
            for kind, detail in faults:
                report(kind, f"afterwards {later.method} {later.target:.60}: {detail}")
        self._things[id(self._key)].forget()

    async def _measure(
        self, request: Request, size: int, *, may_wait: bool = False
    ) -> tuple[Reply, list[tuple[str, str]]]:
        """Memory is traced if the `size` of the request is given."""
        meter, modules = self._meter, len(sys.modules)
        self.requests += 1
        with ExitStack() as stack:
            if size:
                stack.enter_context(meter.tracing_memory())
            stack.enter_context(meter.counting_lines())
            reply = await self._node.send(request, may_wait=may_wait)
        faults = self._failures(reply)
        if len(sys.modules) > modules:
            return reply, faults  # An import costs the same for any input, and only once.
        if meter.lines > LINES_MAX:
            faults.append((HOLDS_LOOP, f"{meter.lines:,} lines in one turn, in {meter.where}"))
        if size and meter.peak_bytes > MEMORY_BYTES + MEMORY_FACTOR * size:
            faults.append((MULTIPLIES, f"{size:,} bytes took {meter.peak_bytes:,}"))
        return reply, faults

    def _failures(self, reply: Reply) -> list[tuple[str, str]]:
        logged, self._errors.texts = self._errors.texts, []
        if logged or (reply.status >= 500 and not any(code in reply.body for code in EXTERNAL)):
            return [(SERVER_ERROR, f"{reply.status} {logged[0] if logged else reply.body[:300]!s}")]
        return []

    async def _follow_ups(
        self, route: Route, write: Request, reply: Reply, *, is_plain: bool
    ) -> list[Request]:
        """The reads of what a write has touched, the lists of its resource, and its uses. What the
        write has created is deleted last, so that lists stay short."""
        path = write.target.partition("?")[0]
        location = reply.headers.get("location", "")
        own = (location or path).split("/")
        resource = own[2] if len(own) > 2 else route.resource
        later = []
        for read in self._plan.reads:
            steps = read.path.split("/")
            if read.resource != resource or any("{" in step for step in steps[len(own) :]):
                continue
            target = "/".join(own[n] if "{" in step else step for n, step in enumerate(steps))
            is_main = len(steps) == 3 or steps[-1].startswith("{")
            if not (is_main or ("{" in read.path and not is_plain) or self._size.is_deep):
                continue
            if any(each["name"] == "limit" for each in read.parameters("query")):
                target += f"?limit={PAGE}"
            later.append(Request("GET", target, b"", self._key))
            if is_main or self._size.is_deep:
                later.append(Request("GET", target, b"", self._keys[-1]))
        for method, target, body in USES.get(route.name, ()):
            filled = await self._things[id(self._key)].fill(target.format(path=path).encode())
            raw = b"" if body is None else msgspec.json.encode(body)
            headers = {**self._key, **HOOK_HEADERS}
            later.append(Request(method, filled.decode(), raw, headers))
        if resource != "jobs" and (location or (route.method == "PUT" and len(own) == 4)):
            later.append(Request("DELETE", location or path, b"", self._key))
        return later


def _is_plain_read(route: Route) -> bool:
    """A GET that answers at once, and that needs no query parameter."""
    is_stream = "text/event-stream" in route.operation["responses"].get("200", {}).get(
        "content", ()
    )
    names = {each["name"]: each.get("required") for each in route.parameters("query")}
    return (
        route.method == "GET"
        and not is_stream
        and "consistency" in names
        and not any(names.values())
    )


def _path_part(route: Route, name: str) -> str:
    for pattern, thing in PATH_PARTS.items():
        if found := re.search(pattern, f"{route.name} {{{name}}}"):
            return found.expand(thing)
    return "a"
