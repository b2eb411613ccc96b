"""The canonical form and digest of a template's content. Clients and nodes compute the same digest,
so one small request can compare hundreds of templates."""

import hashlib
from functools import cache
from typing import Any

import msgspec
from msgspec import NODEFAULT, UNSET, Struct
from msgspec.structs import fields

from .jobs import JobRequest
from .parsing.stored_secret_references import QUOTED, as_text_references, restore_secret_escapes
from .schedules import ScheduleRequest
from .templates import TemplateContent, kind_of
from .workflows import StepRequest, WorkflowRequest

REQUESTS: dict[str, type[Struct]] = {
    "job": JobRequest,
    "schedule": ScheduleRequest,
    "workflow": WorkflowRequest,
}


def canonical_content(request: TemplateContent) -> bytes:
    """Returns the canonical JSON that is stored, without fields that have their default values."""
    kind = kind_of(request)
    definition = getattr(request, kind)
    minimal_definition = _without_defaults(definition, REQUESTS[kind])
    if kind == "workflow" and isinstance(steps := minimal_definition.get("steps"), list):
        minimal_definition["steps"] = [
            _without_defaults(step, StepRequest) if isinstance(step, dict) else step
            for step in steps
        ]
    full_content = TemplateContent(
        request.description, request.parameters, **{kind: minimal_definition}
    )
    fields = msgspec.to_builtins(full_content, order="deterministic")
    if "parameters" in fields:  # A form shows them in the author's order. The digest sorts them.
        fields["parameters"] = {name: fields["parameters"][name] for name in request.parameters}
    return msgspec.json.encode(fields)


def _without_defaults(fields: dict[str, Any], request: type[Struct]) -> dict[str, Any]:
    defaults = _defaults(request)
    return {
        name: value
        for name, value in fields.items()
        if not (
            name in defaults and type(value) is type(defaults[name]) and value == defaults[name]
        )
    }


@cache
def _defaults(request: type[Struct]) -> dict[str, Any]:
    return {
        field.encode_name: field.default
        for field in fields(request)
        if field.default not in (NODEFAULT, UNSET)
    }


def content_digest(content: bytes) -> str:
    """Returns the digest of a template's content. 1.0 and 1 give the same digest."""
    canonical = msgspec.json.encode(
        floats_to_ints(msgspec.json.decode(content)), order="deterministic"
    )
    if QUOTED in content:  # Quoted text and a reference to a secret decode to the same string.
        canonical = as_text_references(restore_secret_escapes(canonical, content))
    return hashlib.blake2b(canonical, digest_size=16).hexdigest()


def floats_to_ints(tree: Any) -> Any:
    """Returns a JSON value with its integral floats converted to ints."""
    if isinstance(tree, float) and tree.is_integer():
        return int(tree)
    if isinstance(tree, list):
        return [floats_to_ints(inner) for inner in tree]
    if isinstance(tree, dict):
        return {name: floats_to_ints(inner) for name, inner in tree.items()}
    return tree
