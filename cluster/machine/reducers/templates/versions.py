"""Stores, activates, tags, shares and deletes the versions of templates."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.templates.commands import (
    ActivateTemplate,
    DeleteTemplate,
    ShareTemplate,
    StoreTemplate,
    TagTemplate,
)
from cluster.machine.stored.templates.rows import Activation, Template, TemplateVersion
from cluster.machine.stored.templates.tables import BYTES_MAX, BYTES_SHARE, TAGS_MAX, Templates

VERSIONS_MAX = 100  # per template, not counting tagged versions and the active one
TEMPLATE_BYTES_MAX = 4 << 20  # for all versions of one template
ACTIVATIONS_MAX = 100


def templates(state: State) -> Templates:
    return state.tables[Templates]


def _with_activation(row: Template, activation: Activation) -> Template:
    activations = (*row.activations, activation)[-ACTIVATIONS_MAX:]
    return replace(row, activations=activations, changed_ms=activation.at_ms)


def _pruned(row: Template) -> Template:
    """Return the template without the oldest versions that exceed the limits. Active and tagged
    versions are kept."""
    pinned, kept, size = {row.active, *row.tags.values()}, list[TemplateVersion](), 0
    for version in reversed(row.versions):
        size += len(version.content)
        is_newest = not kept
        has_room = len(kept) < VERSIONS_MAX and size <= TEMPLATE_BYTES_MAX
        if is_newest or has_room or version.number in pinned:
            kept.append(version)
    return replace(row, versions=tuple(reversed(kept)))


@reduces(StoreTemplate)
def store_template(state: State, command: StoreTemplate, effects: Effects) -> Result:
    table = templates(state)
    old = table.find(command.name) or Template(command.name)
    if command.expected not in (0, old.active):
        return Rejected.STALE_VERSION
    owner, size = prefix_owner(command.name), len(command.content)
    is_full = not table.has_room(state, command.name) or not table.bytes.has_room(
        state, owner, size, limit=BYTES_MAX, share=BYTES_SHARE
    )
    if is_full or (command.source not in ("", *old.tags) and len(old.tags) >= TAGS_MAX):
        return Rejected.FULL
    existing = next((each for each in old.versions if each.digest == command.digest), None)
    row, number = old, existing.number if existing is not None else 0
    if existing is not None and old.tags.get(command.source) == number:
        return DONE  # keeps any rollback that was made since
    if existing is None:
        number = old.versions[-1].number + 1 if old.versions else 1
        new_version = TemplateVersion(
            number, command.digest, command.content, state.now_ms, command.by
        )
        row = replace(old, versions=(*old.versions, new_version), changed_ms=state.now_ms)
    if not command.is_draft and number != old.active:
        row = _with_activation(row, Activation(number, state.now_ms, command.by, command.reason))
    if command.source:
        row = replace(row, tags={**row.tags, command.source: number}, changed_ms=state.now_ms)
    if row is not old:
        table.put(_pruned(row))
    return DONE


@reduces(ActivateTemplate)
def activate_template(state: State, command: ActivateTemplate, effects: Effects) -> Result:
    table = templates(state)
    row = table.find(command.name)
    if row is None:
        return Rejected.UNKNOWN
    if command.expected not in (0, row.active) or row.version(command.number) is None:
        return Rejected.STALE_VERSION
    if command.number != row.active:
        activation = Activation(command.number, state.now_ms, command.by, command.reason)
        table.put(_with_activation(row, activation))
    return DONE


@reduces(TagTemplate)
def tag_template(state: State, command: TagTemplate, effects: Effects) -> Result:
    table = templates(state)
    row = table.find(command.name)
    if row is None:
        return Rejected.UNKNOWN
    tags = {tag: number for tag, number in row.tags.items() if tag != command.tag}
    if command.number:
        if row.version(command.number) is None:
            return Rejected.STALE_VERSION
        if len(tags) >= TAGS_MAX:
            return Rejected.FULL
        tags[command.tag] = command.number
    table.put(_pruned(replace(row, tags=tags, changed_ms=state.now_ms)))
    return DONE


@reduces(ShareTemplate)
def share_template(state: State, command: ShareTemplate, effects: Effects) -> Result:
    table = templates(state)
    row = table.find(command.name)
    if row is None:
        return Rejected.UNKNOWN
    table.put(replace(row, shared=command.tenants, changed_ms=state.now_ms))
    return DONE


@reduces(DeleteTemplate)
def delete_template(state: State, command: DeleteTemplate, effects: Effects) -> Result:
    table = templates(state)
    row = table.find(command.name)
    if row is None:
        return Rejected.UNKNOWN
    if command.expected_version not in (0, row.active):
        return Rejected.STALE_VERSION
    table.drop(command.name)
    state.tables.applications.release("template", command.name)
    return DONE
