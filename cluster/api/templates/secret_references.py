"""Decides which `secret://` texts in a filled template are real references to secrets.

The template's author wrote the template, its defaults and its choices, so references in them are
explicit. Anybody may have written the values of the parameters, so those are quoted.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import Raw

from cluster.api.http.codec import encode_json
from quorate.wire.parsing import markers, references
from quorate.wire.placeholders import Parameter, filled

PAYLOADS = ("payload", "each")
INNER_JOBS = ("steps", "workflow", "undo", "on_success", "on_failure")


def with_references(
    made: Any, tree: Any, parameters: Mapping[str, Parameter], values: dict[str, Any]
) -> Any:
    """Returns `made`, which is `tree` filled with `values`, with each payload that mentions a
    secret converted to its stored JSON text."""
    if references.TEXT not in encode_json([tree, values]):
        return made
    marker = os.urandom(16).hex()
    own = {
        name: _marked(value, marker)
        for name, value in values.items()
        if value == parameters[name].default or parameters[name].choices is not None
    }
    return _spelled(made, filled(_marked(tree, marker), values | own), marker)


def _marked(value: Any, marker: str) -> Any:
    text = encode_json(value)
    names = references.named_in(text)
    marked = {name: markers.reference(name, marker).encode() for name in names}
    return msgspec.json.decode(references.filled(text, marked)) if names else value


def _spelled(job: Any, marked: Any, marker: str) -> Any:
    """Converts the payloads in `job` to their stored text. `marked` is a copy of `job` in which the
    author's references carry the marker."""
    if isinstance(job, list):
        return [_spelled(own, other, marker) for own, other in zip(job, marked, strict=True)]
    if not isinstance(job, dict):
        return job
    job = {**job}  # it may be the value of a parameter that is used elsewhere
    if job.get("payload") is None and references.TEXT in encode_json(job.get("command")):
        _expand_shorthand(job)
        marked = {**marked, "payload": {"command": marked["command"]}}
    for key in PAYLOADS:
        if references.TEXT in encode_json(job.get(key)):
            text = references.quoted(encode_json(marked[key]))
            job[key] = Raw(markers.resolved_payload(text, marker))
    for key in INNER_JOBS:
        if key in job:
            job[key] = _spelled(job[key], marked[key], marker)
    return job


def _expand_shorthand(job: dict[str, Any]) -> None:
    """Turns the `command` shorthand into a payload. Decoding `command` would lose the escapes that
    tell references from quoted text."""
    name, tags = job.get("name"), job.get("tags") or []
    if isinstance(name, str) and isinstance(tags, list) and name not in ("command", *tags):
        job["tags"] = [*tags, name]
    job["name"], job["payload"] = "command", {"command": job.pop("command")}
