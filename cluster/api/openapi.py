"""The OpenAPI 3.1 document, derived from the route table; nothing in it is written by hand."""

import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, get_args, get_origin

import msgspec

from cluster.api.http.endpoint_framework import HISTORY_TEXT, Endpoint, Header
from cluster.api.http.errors import HISTORY_HEADER, KINDS, PROBLEM_TYPE, Problem
from cluster.api.http.minimal_http import INDEX_HEADER, LEADER_HEADER
from cluster.services.base.parameters import ReadQuery
from quorate.wire.base import Answer, Items, Page, ReadAsDict
from quorate.wire.cross_field_rules import GIVEN, NULL, FieldRules
from quorate.wire.durable import VALUE_TYPES
from quorate.wire.moves import describe_kinds

# The order of the sections in /docs, most important first. Tags in neither list go in between.
TAGS_FIRST = (
    *("jobs", "schedules", "calendars", "queues", "workflows", "locks", "limits", "dead letters"),
    *("workers", "cluster", "stats", "health", "access", "alerts"),
)
TAGS_LAST = ("documentation", "dashboard", "lab")
# A PATCH replaces these objects as a whole.
REPLACED_BY_PATCH = frozenset(("CallbackRequest", "EscalationRequest"))
HEADER_REF = "#/components/headers/{name}"
PATH_PARAMETER = re.compile(r"{(\w+)}")
PATH_ID = re.compile(r"{(\w+)_id}")
DESCRIPTION = (
    "Distributed job scheduler. Any node answers any request. Times are RFC 3339 in UTC, "
    "durations are in seconds, and ids are opaque strings. Errors are problem documents "
    "(RFC 9457) with a stable `code`."
)
COMMON_HEADERS = (
    Header(INDEX_HEADER, "How many entries of the log the answering node has applied.", int),
    Header(LEADER_HEADER, "The address of the leader, if one is known."),
)
HISTORY_STATUS = Header(HISTORY_HEADER, HISTORY_TEXT)
LOCATION = Header("Location", "The URL of the created resource.")
RETRY_AFTER = Header("Retry-After", "Seconds after which to try again.", int)
# The response header that each of these request headers can cause.
RESPONSE_HEADER_OF = {
    "Idempotency-Key": Header(
        "Idempotency-Replayed", "`true` if this repeats the response to an earlier request."
    ),
}


def build_document(table: Iterable[Endpoint], version: str) -> dict[str, Any]:
    """Builds the OpenAPI document for these endpoints."""
    endpoints = sorted(table, key=_tag_order)
    types: list[Any] = [Problem, str, *VALUE_TYPES]
    for endpoint in endpoints:
        types += [t for t in (endpoint.body, endpoint.answer, endpoint.query) if t is not None]
        types += [other.answer for other in endpoint.other_responses]
        types += [header.kind for header in endpoint.headers] + list(
            endpoint.path_parameters.values()
        )
    schemas, components = schemas_of(types)
    by_type = {repr(t): schema for t, schema in zip(types, schemas, strict=True)}
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation(
            endpoint, by_type, components
        )
    _tuples_as_lists(components)
    if "Move" in components:
        components["Move"]["description"] += f"\n\n`kind` is one of:\n\n{describe_kinds()}"
    query_types = {endpoint.query.__name__ for endpoint in endpoints} | {"Query"}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Quorate", "version": version, "description": DESCRIPTION},
        "paths": paths,
        "components": {
            "schemas": {k: v for k, v in components.items() if k not in query_types},
            "headers": {header.name: _header(header) for header in _all_headers(endpoints)},
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}},
        },
    }


def _tag_order(endpoint: Endpoint) -> tuple[bool, int]:
    known = endpoint.tag in TAGS_FIRST
    return endpoint.tag in TAGS_LAST, TAGS_FIRST.index(endpoint.tag) if known else len(TAGS_FIRST)


def _operation(
    endpoint: Endpoint, by_type: dict[str, Any], components: dict[str, Any]
) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": endpoint.handler.__name__,
        "summary": endpoint.summary,
        "tags": [endpoint.tag],
        "parameters": _parameters(endpoint, by_type, components),
        "responses": _responses(endpoint, by_type),
    }
    notes = []
    need = endpoint.need
    operation["security"] = [] if need.is_open else [{"key": []}, {}]
    if endpoint.local:
        notes.append("The node that receives this request answers it without forwarding.")
    if endpoint.handler.__doc__:
        notes.append(endpoint.handler.__doc__)
    operation["description"] = "\n\n".join([*notes, need.text()])
    if endpoint.body is not None:
        schema = by_type[repr(endpoint.body)]
        if endpoint.is_partial_update:
            schema = _patch_variant(endpoint.body.__name__, components)
        operation["requestBody"] = {
            "required": not endpoint.body_optional,
            "content": {media: {"schema": schema} for media in endpoint.media},
        }
    return operation


def _parameters(
    endpoint: Endpoint, by_type: dict[str, Any], components: dict[str, Any]
) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": by_type[repr(endpoint.path_parameters.get(name, str))],
        }
        for name in PATH_PARAMETER.findall(endpoint.path)
    ]
    query = components[endpoint.query.__name__]
    for name, schema in query["properties"].items():
        is_required = {"required": True} if name in query.get("required", ()) else {}
        parameters.append({"name": name, "in": "query", **is_required, "schema": schema})
    for header in endpoint.headers:
        parameters.append(
            {
                "name": header.name,
                "in": "header",
                "description": header.description,
                "schema": by_type[repr(header.kind)],
            }
        )
    return parameters


def _problems(endpoint: Endpoint) -> set[str]:
    """Returns an endpoint's error codes: the declared ones and those implied by its properties."""
    codes = {*endpoint.problems}
    if not endpoint.need.is_open:
        codes |= {"unauthorized", "forbidden"}
    if endpoint.body is not None:
        codes |= {"invalid_json", "validation", "payload_too_large", "unsupported_encoding"}
    if endpoint.query.__struct_fields__:
        codes.add("validation")
    if endpoint.method != "GET":
        codes.add("cross_origin")
    for resource in PATH_ID.findall(endpoint.path):
        if endpoint.method != "PUT" or not endpoint.path.endswith(
            f"{{{resource}_id}}"
        ):  # PUT creates it
            codes.add(f"unknown_{resource}")
    if endpoint.is_leader_only:
        codes |= {"no_quorum", "overloaded", "memory_full", "disk_full", "outcome_unknown"}
    elif issubclass(endpoint.query, ReadQuery):
        codes.add("no_quorum")
    return codes


def _header_refs(headers: Iterable[Header]) -> dict[str, Any]:
    return {header.name: {"$ref": HEADER_REF.format(name=header.name)} for header in headers}


def _all_headers(endpoints: list[Endpoint]) -> list[Header]:
    return [
        *COMMON_HEADERS,
        LOCATION,
        RETRY_AFTER,
        HISTORY_STATUS,
        *RESPONSE_HEADER_OF.values(),
        *chain(*(endpoint.response_headers for endpoint in endpoints)),
    ]


def _header(header: Header) -> dict[str, Any]:
    kind = "integer" if header.kind is int else "string"
    return {"description": header.description, "schema": {"type": kind}}


def _responses(endpoint: Endpoint, by_type: dict[str, Any]) -> dict[str, Any]:
    responses = _successes(endpoint, by_type)
    problem = {PROBLEM_TYPE: {"schema": by_type[repr(Problem)]}}
    by_status: dict[int, list[str]] = {}
    for code in sorted(_problems(endpoint)):
        by_status.setdefault(KINDS[code].status, []).append(code)
    for status, codes in sorted(by_status.items()):
        is_retryable = any(KINDS[code].retry_after_s for code in codes)
        responses[str(status)] = {
            "description": " or ".join(codes),
            "headers": _header_refs(
                [*COMMON_HEADERS, RETRY_AFTER] if is_retryable else COMMON_HEADERS
            ),
            "content": problem,
        }
    responses["default"] = {
        "description": "A problem",
        "headers": _header_refs([*COMMON_HEADERS, RETRY_AFTER]),
        "content": problem,
    }
    return responses


def _successes(endpoint: Endpoint, by_type: dict[str, Any]) -> dict[str, Any]:
    descriptions: dict[int, list[str]] = {endpoint.status: [endpoint.summary]}
    schemas: dict[int, list[Any]] = {endpoint.status: []}
    if endpoint.answer is not None:
        schemas[endpoint.status].append(by_type[repr(endpoint.answer)])
    for other in endpoint.other_responses:
        descriptions.setdefault(other.status, []).append(other.when)
        schemas.setdefault(other.status, []).append(by_type[repr(other.answer)])
    common = [
        *COMMON_HEADERS,
        *endpoint.response_headers,
        *(RESPONSE_HEADER_OF[h.name] for h in endpoint.headers if h.name in RESPONSE_HEADER_OF),
    ]
    successes: dict[str, Any] = {}
    for status, texts in descriptions.items():
        location_headers = (LOCATION,) if status == 201 else ()
        headers = _header_refs([*common, *location_headers])
        success: dict[str, Any] = {"description": ". ".join(texts), "headers": headers}
        if body_schemas := schemas[status]:
            schema = body_schemas[0] if len(body_schemas) == 1 else {"anyOf": body_schemas}
            success["content"] = {"application/json": {"schema": schema}}
        elif endpoint.response_media_type:
            success["content"] = {
                endpoint.response_media_type: _untyped_body(endpoint.response_media_type)
            }
        if endpoint.reads_history:
            headers.update(_header_refs([HISTORY_STATUS]))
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
    variant_name = f"{name}Changes"
    if variant_name not in components:
        original = components[name]
        components[variant_name] = {
            "title": variant_name,
            "type": "object",
            "properties": {
                field: _patch_field_schema(schema, components)
                for field, schema in original["properties"].items()
            },
            "additionalProperties": False,
        }
    return {"$ref": REF.format(name=variant_name)}


def _patch_field_schema(schema: dict[str, Any], components: dict[str, Any]) -> dict[str, Any]:
    common = {key: value for key, value in schema.items() if key not in ("default", "anyOf")}
    kinds = schema.get("anyOf")
    if kinds is None:
        kinds, common = [common], {}
    changed = [_patch_object_schema(kind, components) for kind in kinds if kind != {"type": "null"}]
    return {**common, "anyOf": [*changed, {"type": "null"}]}


def _patch_object_schema(kind: dict[str, Any], components: dict[str, Any]) -> dict[str, Any]:
    name = kind.get("$ref", "").rpartition("/")[2]
    if name in REPLACED_BY_PATCH or "properties" not in components.get(name, {}):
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
_REFERENCED_NAME = re.compile(r'(?<="\$ref":"#/components/schemas/)[^"]+')
# Matches a `type` that is redundant next to `enum` or `$ref`.
_REDUNDANT_TYPE = re.compile(r'("enum":\[[^\]]*\]|"\$ref":"[^"]*"),"type":"\w+"')
_GENERIC = re.compile(r"(\w+)\[(\w+)\]")
_NOT_IN_KEY = re.compile(r"[^a-zA-Z0-9._-]")
_VIEW_SUFFIX = re.compile("(Answer|Summary)$")
_LIST_SUFFIXES = {Page.__name__: "sPage", Items.__name__: "sAnswer"}


def schemas_of(types: list[Any]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the schema of each type, and the components that those schemas refer to."""
    all_types = [*types, *_all_subclasses(ReadAsDict)]
    schemas, components = msgspec.json.schema_components(all_types, ref_template=REF)
    structs = _structs(all_types)
    classes = {key: _class_of(key, schema["title"], structs) for key, schema in components.items()}
    for key, kind in classes.items():
        rules: FieldRules | None = getattr(kind, "RULES", None)
        if kind is not None and rules and (found := rules.schemas(kind)):
            # openapi-python-client would merge the fields of a rule without `anyOf` into the model,
            # and drop the model where their types differ.
            components[key]["allOf"] = [
                rule if "anyOf" in rule else {"anyOf": [rule]}
                for rule in map(_without_null_types, found)
            ]
    names = {key: _finish_schema(schema, classes[key]) for key, schema in components.items()}
    _require_distinct(names)
    text = msgspec.json.encode(
        (schemas[: len(types)], {names[key]: components[key] for key in components})
    )
    plain = _REDUNDANT_TYPE.sub(r"\1", text.decode())
    # msgspec omits `items` for `list[Any]`, but openapi-python-client requires it.
    plain = plain.replace('{"type":"array"}', '{"type":"array","items":{}}')
    renamed = _REFERENCED_NAME.sub(lambda found: names[found[0]], plain)
    result: tuple[list[dict[str, Any]], dict[str, Any]] = msgspec.json.decode(renamed)
    return result


def _without_null_types(rule: Any) -> Any:
    """Spells "is null" as "has no other type". openapi-fetch takes a field of type null for a
    read-only field, and then refuses the request types that openapi-typescript has generated."""
    if rule == NULL:
        return {"not": {"type": GIVEN["type"]}}
    if isinstance(rule, dict):
        return {keyword: _without_null_types(value) for keyword, value in rule.items()}
    return [*map(_without_null_types, rule)] if isinstance(rule, list) else rule


def _structs(types: Iterable[Any]) -> set[type]:
    """Returns every struct class among these types or nested in them."""
    found: set[type] = set()
    pending: list[Any] = list(msgspec.inspect.multi_type_info(types))
    while pending:
        each = pending.pop()
        if isinstance(each, (list, tuple)):
            pending += each
        elif isinstance(each, (msgspec.inspect.Type, msgspec.inspect.Field)):
            if isinstance(each, msgspec.inspect.StructType):
                if each.cls in found:
                    continue
                found.add(each.cls)
            pending += msgspec.structs.astuple(each)
    return found


def _all_subclasses(kind: type[Answer]) -> Iterator[type[Answer]]:
    for each in kind.__subclasses__():
        yield each
        yield from _all_subclasses(each)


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
    key_by_name: dict[str, str] = {}
    for key, name in names.items():
        if key_by_name.setdefault(name, key) != key:
            raise ValueError(
                f"the classes {key_by_name[name]} and {key} are both called {name} in the OpenAPI "
                "document: rename one, or give one class another name with its attribute "
                "COMPONENT"
            )


def _finish_schema(schema: dict[str, Any], struct: Any) -> str:
    """Sets the title and required fields of a schema. Returns the component's name."""
    kind = get_origin(struct) or struct
    if required_by_route := getattr(kind, "REQUIRED", ()):
        schema["required"] += required_by_route
    if kind is None or not issubclass(kind, Answer):
        return str(schema["title"])
    if kind is struct:
        schema["title"] = _name(kind)
    else:
        schema["title"] = (
            _VIEW_SUFFIX.sub("", _name(get_args(struct)[0])) + _LIST_SUFFIXES[kind.__name__]
        )
        del schema["description"]  # It describes the generic list type.
    if not kind.__struct_config__.omit_defaults:
        _require_all(schema, kind)
    return str(schema["title"])


def _name(kind: type[Answer]) -> str:
    name: str = vars(kind).get("COMPONENT", kind.__name__)
    return name.removesuffix("View") + "Answer" if name.endswith("View") else name


def _require_all(schema: dict[str, Any], kind: type[Answer]) -> None:
    """Marks all fields as required, except those that may be UNSET."""
    for field in schema["properties"].values():
        field.pop("default", None)
    fields = msgspec.structs.fields(kind)
    schema["required"] = [each.encode_name for each in fields if each.default is not msgspec.UNSET]
