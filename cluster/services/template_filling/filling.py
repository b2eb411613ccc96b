"""Reads the content of a template version, and fills its parameters in to make a request."""

import asyncio
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec import Raw

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.services.base.decoding import BodyDecoder, encode_json, escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import BODY_BYTES_MAX
from cluster.settings import Settings
from quorate.wire import decoders
from quorate.wire.parsing import secret_references_in_requests as markers
from quorate.wire.parsing import stored_secret_references as references
from quorate.wire.parsing.encoded_attributes import TEMPLATE_TAG
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep
from quorate.wire.template_digest import REQUESTS
from quorate.wire.template_parameters import (
    Parameter,
    Place,
    fill_parameters,
    find_placeholders,
    resolve_parameters,
)
from quorate.wire.templates import TemplateContent, kind_of

INLINE_BYTES_MAX = 16 << 10  # Larger templates are processed in a thread.
DIGEST_BYTES = 6
DECODERS = {kind: BodyDecoder(request, optional=False) for kind, request in REQUESTS.items()}
read_as = decoders.decoder(TemplateContent).decode


class _StoredParts(msgspec.Struct):
    """The parts of a stored template, in their stored spelling."""

    parameters: Raw = Raw()
    job: Raw = Raw()
    schedule: Raw = Raw()
    workflow: Raw = Raw()


_parts_of = decoders.decoder(_StoredParts).decode


PAYLOAD_FIELDS = ("payload", "each")
NESTED_JOB_FIELDS = ("steps", "workflow", "undo", "on_success", "on_failure")


async def run_off_loop[T](size: int, work: Callable[..., T], *arguments: Any) -> T:
    """Runs `work`, which visits every value of `size` bytes of JSON, without stalling the node."""
    return (
        work(*arguments) if size <= INLINE_BYTES_MAX else await asyncio.to_thread(work, *arguments)
    )


def template_tag(name: str, number: int) -> str:
    """Returns the tag of the jobs that a version of a template makes. A name that is too long for a
    tag is cut, and a digest keeps it distinct from other names with the same beginning."""
    tag = f"{TEMPLATE_TAG}{name}@{number}"
    if len(tag) <= LABEL_CHARACTERS_MAX:
        return tag
    end = f"~{hashlib.blake2b(name.encode(), digest_size=DIGEST_BYTES).hexdigest()}@{number}"
    return tag[: LABEL_CHARACTERS_MAX - len(end)] + end


def read_content(content: bytes) -> TemplateContent:
    return read_as(content)


def decrypted_text(node: NodeParts, row: Template, version: TemplateVersion) -> bytes:
    """Returns a version's stored JSON, decrypted with its owner's key. Check the caller's access
    first."""
    data_keys = node.data_keys
    if not data_keys.is_on:
        return version.content
    return data_keys.decrypt(version.content, data_keys.owner_of(row.name))


def decrypted_content(node: NodeParts, row: Template, version: TemplateVersion) -> TemplateContent:
    return read_as(decrypted_text(node, row, version))


class ValueProblem(ProblemError):
    """A refusal that already points to the parameter that causes it."""

    def __init__(self, code: str, name: str, detail: str) -> None:
        super().__init__(code, detail, pointer=f"/parameters/{escape_pointer_segment(name)}")


def request_bytes_max(settings: Settings) -> int:
    """Returns the size limit of a filled-in template. A template cannot make a larger request than
    a client could send directly."""
    return min(settings.request_max_bytes, BODY_BYTES_MAX + settings.payload_max_bytes)


def check_expanded_size(
    placeholders: list[Place], values: dict[str, Any], settings: Settings
) -> None:
    """Raises ProblemError if the values alone would make too large or too deep a request.

    A value is copied to each of its placeholders, so this is computed before anything is built."""
    counts = Counter(name for name, _ in placeholders)
    sizes: dict[str, int] = {}
    for name, count in counts.items():
        text = encode_json(values[name])
        if is_too_deep(text):
            detail = f"the value of {name} is nested too deeply: {NESTED_MAX} levels are allowed"
            raise ValueProblem("validation", name, detail)
        sizes[name] = count * len(text)
    if (total := sum(sizes.values())) > (bytes_max := request_bytes_max(settings)):
        name = max(sizes, key=sizes.__getitem__)
        detail = (
            f"the template uses {name} {counts[name]} times, so the request would have over "
            f"{total} bytes; {bytes_max} are allowed: pass a shorter value, or use it less often"
        )
        raise ValueProblem("payload_too_large", name, detail)


def filled_request(
    content: TemplateContent, stored: bytes, arguments: dict[str, Any], tag: str, settings: Settings
) -> dict[str, Any]:
    """Fills the template with these values and adds its tag. `stored` is the template's JSON,
    whose spelling says which texts refer to secrets. Raises Unfit and ProblemError."""
    kind = kind_of(content)
    tree, values = getattr(content, kind), resolve_parameters(content.parameters, arguments)
    check_expanded_size(find_placeholders(tree), values, settings)
    filled_fields = with_references(
        fill_parameters(tree, values), tree, content.parameters, values, stored
    )
    if not isinstance(filled_fields, dict):
        detail = (
            f"a {kind} must be an object: write its fields, and use parameters for their values"
        )
        raise ProblemError("validation", detail, pointer="")
    # A placeholder that is filled with null counts as a field that was left out.
    filled_fields = {
        k: v for k, v in filled_fields.items() if v is not None or not isinstance(tree.get(k), dict)
    }
    filled_fields = _with_text_metadata(filled_fields)
    if kind != "workflow":
        return _tagged(filled_fields, tag)
    return (
        {**filled_fields, "steps": _tagged_steps(filled_fields["steps"], tag)}
        if "steps" in filled_fields
        else filled_fields
    )


def _with_text_metadata(job: Any) -> Any:
    """Turns integers in the metadata of a request and its nested jobs into text, so that a
    parameter such as a customer's number can fill them."""
    if isinstance(job, list):
        return [*map(_with_text_metadata, job)]
    if not isinstance(job, dict):
        return job
    job = job | {name: _with_text_metadata(job[name]) for name in NESTED_JOB_FIELDS if name in job}
    if isinstance(metadata := job.get("metadata"), dict):
        job["metadata"] = {
            name: str(value) if type(value) is int else value for name, value in metadata.items()
        }
    return job


def _tagged(job: dict[str, Any], tag: str) -> dict[str, Any]:
    """Returns a copy of the job request with `tag` added. The original stays unchanged, because it
    may be the value of a parameter that is used elsewhere.
    """
    tags = job.get("tags")
    return {**job, "tags": [*(tags or ()), tag]} if isinstance(tags, list | None) else job


def _tagged_steps(steps: Any, tag: str) -> Any:
    """Tags the steps that run a job. Steps that wait or hold other steps cannot have tags."""
    if not isinstance(steps, list):
        return steps
    tagged = []
    for step in steps:
        if not isinstance(step, dict) or step.get("wait_for") is not None:
            tagged.append(step)
        elif step.get("workflow") is not None:
            tagged.append({**step, "workflow": _tagged_steps(step["workflow"], tag)})
        else:
            tagged.append(_tagged(step, tag))
    return tagged


async def read_request(node: NodeParts, kind: str, filled_fields: Any) -> Any:
    """Decodes like `decode_request`, with the precautions that the node takes for a large request
    body."""
    return await DECODERS[kind].read(encode_json(filled_fields), None, node.clock)


def with_references(
    filled_fields: Any,
    tree: Any,
    parameters: Mapping[str, Parameter],
    values: dict[str, Any],
    stored: bytes,
) -> Any:
    """Encodes the payloads of a filled-in template that mention a secret, so that only trusted
    `secret://` texts act as references. `filled_fields` is the template `tree` filled with
    `values`.

    The references in `stored`, the template's JSON, become explicit, including those in defaults
    and choices. Anybody may have written the values of the parameters, so those are escaped.
    """
    if references.TEXT not in encode_json([tree, values]):
        return filled_fields
    marker = os.urandom(16).hex()
    parts = _parts_of(stored or b"{}")
    names_in_parameters = references.secret_names_in(bytes(parts.parameters))
    trusted_values = {
        name: _marked(encode_json(value), names_in_parameters, marker)
        for name, value in values.items()
        if value == parameters[name].default or parameters[name].choices is not None
    }
    definition = bytes(parts.job) or bytes(parts.schedule) or bytes(parts.workflow)
    text = references.restore_secret_escapes(encode_json(tree), definition)
    marked_tree = _marked(text, references.secret_names_in(text), marker)
    return _encode_payloads(
        filled_fields, fill_parameters(marked_tree, values | trusted_values), marker
    )


def _marked(text: bytes, names: set[str], marker: str) -> Any:
    marked = {name: markers.reference(name, marker).encode() for name in names}
    return msgspec.json.decode(references.fill_secrets(text, marked))


def _encode_payloads(job: Any, marked: Any, marker: str) -> Any:
    """Converts the payloads in `job` to their stored text. `marked` is a copy of `job` in which the
    author's references carry the marker."""
    if isinstance(job, list):
        return [
            _encode_payloads(item, marked_item, marker)
            for item, marked_item in zip(job, marked, strict=True)
        ]
    if not isinstance(job, dict):
        return job
    job = {**job}  # it may be the value of a parameter that is used elsewhere
    if job.get("payload") is None and references.TEXT in encode_json(job.get("command")):
        _expand_shorthand(job)
        marked = {**marked, "payload": {"command": marked["command"]}}
    for key in PAYLOAD_FIELDS:
        if references.TEXT in encode_json(job.get(key)):
            text = references.escape_secret_refs(encode_json(marked[key]))
            job[key] = Raw(markers.resolved_payload(text, marker))
    for key in NESTED_JOB_FIELDS:
        if key in job:
            job[key] = _encode_payloads(job[key], marked[key], marker)
    return job


def _expand_shorthand(job: dict[str, Any]) -> None:
    """Turns the `command` shorthand into a payload. Decoding `command` would lose the escapes that
    tell references from quoted text."""
    name, tags = job.get("name"), job.get("tags") or []
    if isinstance(name, str) and isinstance(tags, list) and name not in ("command", *tags):
        job["tags"] = [*tags, name]
    job["name"], job["payload"] = "command", {"command": job.pop("command")}
