"""Diffs template versions, and compares stored templates with a client's copies."""

from collections.abc import Iterator
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT, tenant_of
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.templates.rows import Template
from cluster.services.access.payload_redaction import (
    HIDDEN_FIELDS,
    USER_DATA_FIELDS,
    redacted_parameter,
)
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import encode_json, escape_pointer_segment
from cluster.services.base.parameters import ReadQuery
from cluster.services.template_filling.filling import run_off_loop
from cluster.services.template_filling.lookup import find_own, version_of
from cluster.services.templates.validation import digest_among, shown_content, validated_content
from quorate.wire import templates as wire
from quorate.wire.applications import DECLARED
from quorate.wire.schedules import FieldChange
from quorate.wire.template_digest import floats_to_ints

ABSENT = object()
# Every change repeats its path, so a value below a longer path is reported as one change.
POINTER_CHARACTERS_MAX = 200


class TemplateDiffQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`before` and `after` are version numbers or tags. They default to the previously active
    version and the active version."""

    before: Annotated[str, Meta(max_length=128)] = ""
    after: Annotated[str, Meta(max_length=128)] = ""


def _changes(before: Any, after: Any, pointer: str = "") -> Iterator[FieldChange]:
    """Yields one change per differing JSON path. Workflow steps are matched by id, not by
    position."""
    if (
        isinstance(before, dict)
        and isinstance(after, dict)
        and len(pointer) <= POINTER_CHARACTERS_MAX
    ):
        for name in sorted({*before, *after}):
            child_pointer = f"{pointer}/{escape_pointer_segment(name)}"
            yield from _changes(before.get(name, ABSENT), after.get(name, ABSENT), child_pointer)
    elif (
        len(pointer) <= POINTER_CHARACTERS_MAX
        and (old := _by_id(before))
        and (new := _by_id(after))
    ):
        yield from _changes(old, new, pointer)
    elif before is ABSENT or after is ABSENT or before != after:
        yield FieldChange(pointer, None if before is ABSENT else before, _or_none(after))


def _or_none(value: Any) -> Any:
    return None if value is ABSENT else value


def _by_id(value: Any) -> dict[str, Any]:
    """Indexes a list by its items' ids. Returns {} unless every item has a distinct id."""
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        return {}
    found = {each["id"]: each for each in value if isinstance(each.get("id"), str)}
    return found if len(found) == len(value) else {}


def diff_versions(before: bytes | None, after: bytes) -> list[FieldChange]:
    """Diffs two versions. A key that may not see payloads gets their paths without the values."""
    old = {} if before is None else msgspec.json.decode(before)
    found = [*_changes(floats_to_ints(old), floats_to_ints(msgspec.json.decode(after)))]
    if PRINCIPAL.get().sees_payloads:
        return found
    return [_hidden_change(each) for each in found]


def _hidden_change(change: FieldChange) -> FieldChange:
    """Removes values that end up in payloads from a change. The redaction middleware only hides
    fields by name inside `before` and `after`, and does not read the path."""
    segments = change.field.split("/")[1:]
    if segments[0] != "parameters":
        is_hidden = not (HIDDEN_FIELDS | USER_DATA_FIELDS).isdisjoint(segments)
        return FieldChange(change.field) if is_hidden else change
    if len(segments) > 2:
        is_hidden = redacted_parameter({segments[2]: True})[segments[2]] is None
        return FieldChange(change.field) if is_hidden else change

    def hide(value: Any) -> Any:
        if value is None:
            return None
        if len(segments) == 2:
            return redacted_parameter(value)
        return {name: redacted_parameter(each) for name, each in value.items()}

    return FieldChange(change.field, hide(change.before), hide(change.after))


def _previous_version(row: Template) -> int:
    """Returns the number of the previously active version."""
    numbers = [each.number for each in row.activations if each.number != row.active]
    return next((number for number in reversed(numbers) if row.version(number)), row.active)


async def diff_template(node: NodeParts, name: str, query: TemplateDiffQuery) -> wire.TemplateDiff:
    row = find_own(node, name)
    after = version_of(row, query.after)
    before = version_of(row, query.before or str(_previous_version(row) or after.number))
    texts = [encode_json(shown_content(node, row, each)) for each in (before, after)]
    changes = await run_off_loop(sum(map(len, texts)), diff_versions, *texts)
    return wire.TemplateDiff(
        without_tenant(row.name), before.number, after.number, row.active, changes
    )


async def plan_template(
    node: NodeParts, name: str, request: wire.TemplateContent, raw: bytes
) -> wire.TemplateDiff:
    row = templates(node.raft.state).find(with_tenant(name)) or Template(with_tenant(name))
    content = await validated_content(node, request, raw, row)
    digest = await digest_among(node, row, content)
    active = row.version(row.active)
    if active is not None and active.digest == digest:
        return wire.TemplateDiff(name, active.number, active.number, active.number)
    before = None if active is None else encode_json(shown_content(node, row, active))
    stored_number = next((each.number for each in row.versions if each.digest == digest), 0)
    changes = await run_off_loop(len(before or b"") + len(content), diff_versions, before, content)
    return wire.TemplateDiff(name, row.active, stored_number, row.active, changes)


def compare_templates(node: NodeParts, request: wire.CompareRequest) -> wire.ComparedTemplates:
    table = templates(node.raft.state)
    differing = [
        name
        for name, digest in request.digests.items()
        if _digest(table.find(with_tenant(name)), request.source) != digest
    ]
    only_stored = [
        name
        for row in _own_rows(node)
        if (name := without_tenant(row.name)) not in request.digests
        and _is_from_source(row, request.source)
    ]
    return wire.ComparedTemplates(differing, only_stored)


def _digest(row: Template | None, source: str | None) -> str:
    number = 0 if row is None else row.active if source is None else row.tags.get(source, 0)
    version = None if row is None else row.version(number)
    return "" if version is None else version.digest


def _is_from_source(row: Template, source: str | None) -> bool:
    """Returns whether the template comes from this source. None means a folder, which excludes
    templates that applications declare."""
    if source is not None:
        return source in row.tags
    return not any(tag.startswith(DECLARED) for tag in row.tags)


def _own_rows(node: NodeParts) -> list[Template]:
    """Returns the caller's own templates. For a caller without a tenant, this excludes the tenants'
    templates although it can see them."""
    state, principal = node.raft.state, PRINCIPAL.get()
    rows = templates(state).page(principal.prefix, "", wire.COMPARED_MAX)
    other_tenants = set[str]() if principal.tenant else directory.tenants(state) - {NO_TENANT}
    return [row for row in rows if tenant_of(row.name) not in other_tenants]
