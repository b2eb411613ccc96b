"""The OpenAPI 3.1 document, derived from the route table; nothing in it is written by hand."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, get_args, get_origin

import msgspec

from cluster.api.endpoint_framework import HISTORY_HEADER, HISTORY_TEXT, Endpoint, Header, ReadQuery
from cluster.api.errors import KINDS, PROBLEM_TYPE, Problem
from cluster.api.http.minimal_http import INDEX_HEADER, LEADER_HEADER
from quorate.wire.base import Answer, Items, Page, ReadAsDict
from quorate.wire.cross_field_rules import Rules

# The order of the sections in /docs, most important first. Tags in neither list go in between.
TAGS_FIRST = (
    *("jobs", "schedules", "calendars", "queues", "workflows", "locks", "limits", "dead letters"),
    *("workers", "cluster", "stats", "health", "access", "alerts"),
)
TAGS_LAST = ("documentation", "dashboard", "lab")
REPLACED = frozenset(("CallbackRequest",))  # A PATCH replaces these objects as a whole.
HEADER_REF = "#/components/headers/{name}"
PATH_PARAMETER = re.compile(r"{(\w+)}")
PATH_ID = re.compile(r"{(\w+)_id}")
DESCRIPTION = (
    "Distributed job scheduler. Any node answers any request. Times are RFC 3339 in UTC, "
    "durations are in seconds, and ids are opaque strings. Errors are problem documents "
    "(RFC 9457) with a stable `code`."
)
EVERY = (
    Header(INDEX_HEADER, "How many entries of the log the answering node has applied.", int),
    Header(LEADER_HEADER, "The address of the leader, if one is known."),
)
PAST = Header(HISTORY_HEADER, HISTORY_TEXT)
LOCATION = Header("Location", "The URL of the created resource.")
PAUSE = Header("Retry-After", "Seconds after which to try again.", int)
# The response header that each of these request headers can cause.
RESPONSE_HEADER_OF = {
    "Idempotency-Key": Header(
        "Idempotency-Replayed", "`true` if this repeats the response to an earlier request."
    ),
    "Prefer": Header(
        "Preference-Applied", "`return=minimal` if the response has the minimal form."
    ),
}


def build_document(table: Iterable[Endpoint], version: str) -> dict[str, Any]:
    """Builds the OpenAPI document for these endpoints."""
    rows = sorted(table, key=_tag_order)
    types: list[Any] = [Problem, str]
    for row in rows:
        types += [t for t in (row.body, row.answer, row.query) if t is not None]
        types += [other.answer for other in row.also]
        types += [header.kind for header in row.headers] + list(row.places.values())
    schemas, components = schemas_of(types)
    by_type = {repr(t): schema for t, schema in zip(types, schemas, strict=True)}
    paths: dict[str, dict[str, Any]] = {}
    for row in rows:
        paths.setdefault(row.path, {})[row.method.lower()] = _operation(row, by_type, components)
    _tuples_as_lists(components)
    used = {row.query.__name__ for row in rows} | {"Query"}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Quorate", "version": version, "description": DESCRIPTION},
        "paths": paths,
        "components": {
            "schemas": {k: v for k, v in components.items() if k not in used},
            "headers": {header.name: _header(header) for header in _all_headers(rows)},
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}},
        },
    }


def _tag_order(row: Endpoint) -> tuple[bool, int]:
    known = row.tag in TAGS_FIRST
    return row.tag in TAGS_LAST, TAGS_FIRST.index(row.tag) if known else len(TAGS_FIRST)


def _operation(
    row: Endpoint, by_type: dict[str, Any], components: dict[str, Any]
) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": row.handler.__name__,
        "summary": row.summary,
        "tags": [row.tag],
        "parameters": _parameters(row, by_type, components),
        "responses": _responses(row, by_type),
    }
    notes = []
    need = row.need
    operation["security"] = [] if need.is_open else [{"key": []}, {}]
    if row.local:
        notes.append("The node that receives this request answers it without forwarding.")
    if row.handler.__doc__:
        notes.append(row.handler.__doc__)
    operation["description"] = "\n\n".join([*notes, need.text()])
    if row.body is not None:
        schema = by_type[repr(row.body)]
        if row.changes:
            schema = _patch_variant(row.body.__name__, components)
        operation["requestBody"] = {
            "required": not row.body_optional,
            "content": {media: {"schema": schema} for media in row.media},
        }
    return operation


def _parameters(
    row: Endpoint, by_type: dict[str, Any], components: dict[str, Any]
) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": by_type[repr(row.places.get(name, str))],
        }
        for name in PATH_PARAMETER.findall(row.path)
    ]
    query = components[row.query.__name__]
    for name, schema in query["properties"].items():
        is_required = {"required": True} if name in query.get("required", ()) else {}
        parameters.append({"name": name, "in": "query", **is_required, "schema": schema})
    for header in row.headers:
        parameters.append(
            {
                "name": header.name,
                "in": "header",
                "description": header.description,
                "schema": by_type[repr(header.kind)],
            }
        )
    return parameters


def _problems(row: Endpoint) -> set[str]:
    """Returns an endpoint's error codes: the declared ones and those implied by its properties."""
    codes = {*row.problems}
    if not row.need.is_open:
        codes |= {"unauthorized", "forbidden"}
    if row.body is not None:
        codes |= {"invalid_json", "validation", "payload_too_large", "unsupported_encoding"}
    if row.query.__struct_fields__:
        codes.add("validation")
    if row.method != "GET":
        codes.add("cross_origin")
    for resource in PATH_ID.findall(row.path):
        if row.method != "PUT" or not row.path.endswith(f"{{{resource}_id}}"):  # PUT creates it
            codes.add(f"unknown_{resource}")
    if row.by_leader:
        codes |= {"no_quorum", "overloaded", "disk_full", "outcome_unknown"}
    elif issubclass(row.query, ReadQuery):
        codes.add("no_quorum")
    return codes


def _header_refs(headers: Iterable[Header]) -> dict[str, Any]:
    return {header.name: {"$ref": HEADER_REF.format(name=header.name)} for header in headers}


def _all_headers(rows: list[Endpoint]) -> list[Header]:
    return [
        *EVERY,
        LOCATION,
        PAUSE,
        PAST,
        *RESPONSE_HEADER_OF.values(),
        *chain(*(row.response_headers for row in rows)),
    ]


def _header(header: Header) -> dict[str, Any]:
    kind = "integer" if header.kind is int else "string"
    return {"description": header.description, "schema": {"type": kind}}


def _responses(row: Endpoint, by_type: dict[str, Any]) -> dict[str, Any]:
    responses = _successes(row, by_type)
    problem = {PROBLEM_TYPE: {"schema": by_type[repr(Problem)]}}
    by_status: dict[int, list[str]] = {}
    for code in sorted(_problems(row)):
        by_status.setdefault(KINDS[code].status, []).append(code)
    for status, codes in sorted(by_status.items()):
        again = any(KINDS[code].retry_after_s for code in codes)
        responses[str(status)] = {
            "description": " or ".join(codes),
            "headers": _header_refs([*EVERY, PAUSE] if again else EVERY),
            "content": problem,
        }
    responses["default"] = {
        "description": "A problem",
        "headers": _header_refs([*EVERY, PAUSE]),
        "content": problem,
    }
    return responses


def _successes(row: Endpoint, by_type: dict[str, Any]) -> dict[str, Any]:
    descriptions: dict[int, list[str]] = {row.status: [row.summary]}
    schemas: dict[int, list[Any]] = {row.status: []}
    if row.answer is not None:
        schemas[row.status].append(by_type[repr(row.answer)])
    for other in row.also:
        descriptions.setdefault(other.status, []).append(other.when)
        schemas.setdefault(other.status, []).append(by_type[repr(other.answer)])
    common = [
        *EVERY,
        *row.response_headers,
        *(RESPONSE_HEADER_OF[h.name] for h in row.headers if h.name in RESPONSE_HEADER_OF),
    ]
    successes: dict[str, Any] = {}
    for status, texts in descriptions.items():
        place = (LOCATION,) if status == 201 else ()
        headers = _header_refs([*common, *place])
        success: dict[str, Any] = {"description": ". ".join(texts), "headers": headers}
        if found := schemas[status]:
            schema = found[0] if len(found) == 1 else {"anyOf": found}
            success["content"] = {"application/json": {"schema": schema}}
        elif row.gives:
            success["content"] = {row.gives: _untyped_body(row.gives)}
        if row.past:
            headers.update(_header_refs([PAST]))
        successes[str(status)] = success
    return successes


def _untyped_body(media: str) -> dict[str, Any]:
    """Describes a body that has no struct type. In OpenAPI 3.1, binary bodies have no schema."""
    if media == "application/json":
        return {"schema": {"type": "object"}}
    return {"schema": {"type": "string"}} if media.startswith("text/") else {}


def _tuples_as_lists(schema: Any) -> None:
    """Rewrites tuple schemas as fixed-length lists, because client generators fail on `"items":
    false`."""
    if isinstance(schema, list):
        for each in schema:
            _tuples_as_lists(each)
    elif isinstance(schema, dict):
        if schema.get("items") is False:
            kinds = schema.pop("prefixItems")
            schema["items"] = kinds[0] if all(k == kinds[0] for k in kinds) else {"anyOf": kinds}
        for each in schema.values():
            _tuples_as_lists(each)


def _patch_variant(name: str, components: dict[str, Any]) -> dict[str, Any]:
    """Returns a reference to the PATCH variant of a component. No field is required or has a
    default, and null resets a field. Nested objects get the same treatment."""
    changed = f"{name}Changes"
    if changed not in components:
        kind = components[name]
        components[changed] = {
            "title": changed,
            "type": "object",
            "properties": {
                field: _changing_field(schema, components)
                for field, schema in kind["properties"].items()
            },
            "additionalProperties": False,
        }
    return {"$ref": REF.format(name=changed)}


def _changing_field(schema: dict[str, Any], components: dict[str, Any]) -> dict[str, Any]:
    common = {key: value for key, value in schema.items() if key not in ("default", "anyOf")}
    kinds = schema.get("anyOf")
    if kinds is None:
        kinds, common = [common], {}
    changed = [_changing_object(kind, components) for kind in kinds if kind != {"type": "null"}]
    return {**common, "anyOf": [*changed, {"type": "null"}]}


def _changing_object(kind: dict[str, Any], components: dict[str, Any]) -> dict[str, Any]:
    name = kind.get("$ref", "").rpartition("/")[2]
    if name in REPLACED or "properties" not in components.get(name, {}):
        return kind
    return _patch_variant(name, components)


# -- component schemas -----------------------------------------------------------------------------
# Generates the component schemas of the OpenAPI document from msgspec types.
#
# msgspec writes JSON Schema 2020-12, which OpenAPI 3.1 accepts. This module adjusts it. Response
# types give most fields a default so that clients can read older servers, but this server writes
# every field, so they are marked as required. Components keep stable names when their classes are
# renamed. Request schemas get the rules that relate their fields.

REF = "#/components/schemas/{name}"
_REFERRED = re.compile(r'(?<="\$ref":"#/components/schemas/)[^"]+')
# Matches a `type` that is redundant next to `enum` or `$ref`.
_TYPED = re.compile(r'("enum":\[[^\]]*\]|"\$ref":"[^"]*"),"type":"\w+"')
_GENERIC = re.compile(r"(\w+)\[(\w+)\]")
_NOT_IN_KEY = re.compile(r"[^a-zA-Z0-9._-]")
_SHOWN = re.compile("(Answer|Summary)$")
_LISTS = {Page.__name__: "sPage", Items.__name__: "sAnswer"}


def schemas_of(types: list[Any]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the schema of each type, and the components that those schemas refer to."""
    asked = [*types, *_below(ReadAsDict)]
    schemas, components = msgspec.json.schema_components(asked, ref_template=REF)
    structs = _structs(asked)
    classes = {key: _class_of(key, schema["title"], structs) for key, schema in components.items()}
    for key, kind in classes.items():
        rules: Rules | None = getattr(kind, "RULES", None)
        if kind is not None and rules and (found := rules.schemas(kind)):
            components[key]["allOf"] = found
    names = {key: _complete(schema, classes[key]) for key, schema in components.items()}
    _require_distinct(names)
    text = msgspec.json.encode(
        (schemas[: len(types)], {names[key]: components[key] for key in components})
    )
    plain = _TYPED.sub(r"\1", text.decode())
    renamed = _REFERRED.sub(lambda found: names[found[0]], plain)
    made: tuple[list[dict[str, Any]], dict[str, Any]] = msgspec.json.decode(renamed)
    return made


def _structs(types: Iterable[Any]) -> set[type]:
    """Returns every struct class among these types or nested in them."""
    found: set[type] = set()
    left: list[Any] = list(msgspec.inspect.multi_type_info(types))
    while left:
        each = left.pop()
        if isinstance(each, (list, tuple)):
            left += each
        elif isinstance(each, (msgspec.inspect.Type, msgspec.inspect.Field)):
            if isinstance(each, msgspec.inspect.StructType):
                if each.cls in found:
                    continue
                found.add(each.cls)
            left += msgspec.structs.astuple(each)
    return found


def _below(kind: type[Answer]) -> Iterator[type[Answer]]:
    for each in kind.__subclasses__():
        yield each
        yield from _below(each)


def _class_of(key: str, title: str, structs: set[Any]) -> Any:
    """Returns the struct behind a component, or None for an enum. msgspec uses the name of a class
    as its key, or its whole import path if several classes have that name."""
    if found := _GENERIC.fullmatch(title):
        return next(
            kind
            for kind in structs
            if get_args(kind) and (kind.__name__, get_args(kind)[0].__name__) == found.groups()
        )
    named = [kind for kind in structs if kind.__name__ == title]
    if len(named) > 1:
        named = [kind for kind in named if key == _NOT_IN_KEY.sub("_", _path(kind))]
    return named[0] if named else None


def _path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _require_distinct(names: dict[str, str]) -> None:
    """Raises ValueError if two classes would be the same component, where one would replace the
    other."""
    first: dict[str, str] = {}
    for key, name in names.items():
        if first.setdefault(name, key) != key:
            raise ValueError(
                f"the classes {first[name]} and {key} are both called {name} in the OpenAPI "
                "document: rename one, or give one class another name with its attribute "
                "COMPONENT"
            )


def _complete(schema: dict[str, Any], struct: Any) -> str:
    """Sets the title and required fields of a response schema. Returns the component's name."""
    kind = get_origin(struct) or struct
    if kind is None or not issubclass(kind, Answer):
        return str(schema["title"])
    if kind is struct:
        schema["title"] = _name(kind)
    else:
        schema["title"] = _SHOWN.sub("", _name(get_args(struct)[0])) + _LISTS[kind.__name__]
        del schema["description"]  # It describes the generic list type.
    if not kind.__struct_config__.omit_defaults:
        _require_all(schema)
    elif always := [name for name, each in schema["properties"].items() if "default" not in each]:
        schema["required"] = always
    return str(schema["title"])


def _name(kind: type[Answer]) -> str:
    name: str = vars(kind).get("COMPONENT", kind.__name__)
    return name.removesuffix("View") + "Answer" if name.endswith("View") else name


def _require_all(schema: dict[str, Any]) -> None:
    """Marks all fields as required, except those that may be UNSET, which have no default."""
    required = schema["required"]
    for name, field in schema["properties"].items():
        if "default" in field:
            del field["default"]
            required.append(name)
    schema["required"] = [name for name in schema["properties"] if name in required]
