"""Versioned templates from which jobs, schedules and workflows are created.

A version is identified by the digest of its content, so storing the same content again gives the
same version. The latest activation determines the active version. A rollback is one more activation
and deletes nothing.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace
from sortedcontainers import SortedSet

from cluster.machine.base.feature_levels import LEVEL_10
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    ResourceName,
    delete_prefixed_rows,
    named_table_errors,
)
from cluster.machine.base.reducer_registry import reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

VERSIONS_MAX = 100  # per template, not counting tagged versions and the active one
TEMPLATE_BYTES_MAX = 4 << 20  # for all versions of one template
ACTIVATIONS_MAX = 100
TAGS_MAX = 100
SHARED_MAX = 100
BYTES_MAX = 256 << 20  # for all templates, which every node keeps in memory
BYTES_SHARE = 4 << 20  # guaranteed to each tenant beyond that limit
ROW_BYTES = 500

Text = Annotated[str, Meta(max_length=1_000)]


class TemplateVersion(Struct, array_like=True, frozen=True, gc=False):
    number: Count
    digest: str
    content: bytes
    created_ms: Ms
    created_by: str = ""


class Activation(Struct, array_like=True, frozen=True, gc=False):
    number: Count
    at_ms: Ms
    by: str = ""
    reason: str = ""


class Template(Struct, array_like=True, frozen=True, gc=False):
    """A template. `versions` and `activations` are oldest first, and `tags` maps tags to version
    numbers. `shared` lists the tenants that may use the template, or `*` for all."""

    name: ResourceName
    versions: tuple[TemplateVersion, ...] = ()
    activations: tuple[Activation, ...] = ()
    tags: dict[str, Count] = {}
    shared: tuple[str, ...] = ()
    changed_ms: Ms = 0

    @property
    def active(self) -> int:
        """The number of the active version, or 0 if none was activated yet."""
        return self.activations[-1].number if self.activations else 0

    def version(self, number: int) -> TemplateVersion | None:
        return next((each for each in self.versions if each.number == number), None)

    @property
    def size(self) -> int:
        return ROW_BYTES + sum([len(each.content) + ROW_BYTES for each in self.versions])


class StoreTemplate(Struct, array_like=True, frozen=True, gc=False, tag=150):
    """Store a version and activate it, unless `is_draft`. A nonzero `expected` must equal the
    active version. `source` names an application that stores its templates at every start. A tag
    of that name marks the version that it stored last, and storing that version again changes
    nothing."""

    name: ResourceName
    digest: str
    content: bytes
    by: Text = ""
    reason: Text = ""
    is_draft: bool = False
    expected: Count = 0
    source: Annotated[str, Meta(max_length=250)] = ""


class ActivateTemplate(Struct, array_like=True, frozen=True, gc=False, tag=151):
    name: ResourceName
    number: Count
    by: Text = ""
    reason: Text = ""
    expected: Count = 0


class TagTemplate(Struct, array_like=True, frozen=True, gc=False, tag=152):
    """Point a tag at a version, which protects the version from pruning. Number 0 removes the
    tag."""

    name: ResourceName
    tag: ResourceName
    number: Count


class ShareTemplate(Struct, array_like=True, frozen=True, gc=False, tag=153):
    name: ResourceName
    tenants: Annotated[tuple[ResourceName, ...], Meta(max_length=SHARED_MAX)]


class DeleteTemplate(Delete, array_like=True, frozen=True, gc=False, tag=154):
    """Delete a template. `expected_version` refers to the active version."""


class Templates(NamedTable[Template]):
    """The table of templates. Rows may be large, so snapshot records are limited by size."""

    section, record, rows_max = "templates", list[Template], 10_000

    def __init__(self) -> None:
        super().__init__()
        self.bytes = TenantUsage()
        self.shared = SortedSet()  # names of the templates that are shared with tenants
        self.writes = 0  # a local counter by which the leader detects changes

    def put(self, row: Template) -> None:
        old = self.find(row.name)
        self.bytes.add(prefix_owner(row.name), row.size - (old.size if old is not None else 0))
        super().put(row)
        self.writes += 1
        if row.shared:
            self.shared.add(row.name)
        else:
            self.shared.discard(row.name)

    def drop(self, name: str) -> None:
        self.bytes.add(prefix_owner(name), -self._rows[name].size)
        self.shared.discard(name)
        super().drop(name)

    def records(self) -> Iterator[list[Template]]:
        return chunks_by_weight(self.rows(), _weight)

    def skip_versions(self, count: int) -> None:
        """Do nothing after a restore, because a template version is also identified by its
        content."""

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.rows()]:
            versions = [
                replace(v, created_ms=shift.correct_past(v.created_ms)) for v in row.versions
            ]
            activations = [replace(a, at_ms=shift.correct_past(a.at_ms)) for a in row.activations]
            self.put(
                replace(
                    row, versions=tuple(versions), activations=tuple(activations),
                    changed_ms=shift.correct_past(row.changed_ms),
                )
            )  # fmt: skip

    def check(self) -> None:
        assert self.bytes.total == sum(row.size for row in self.rows()), "wrong size of templates"
        assert [*self.shared] == sorted(row.name for row in self.rows() if row.shared), (
            "the index of shared templates is wrong"
        )
        for row in self.rows():
            numbers = {each.number for each in row.versions}
            assert {*row.tags.values()} <= numbers, "a tag refers to a deleted version"
            assert row.active in {0, *numbers}, "the active version was deleted"


def _weight(rows: Sequence[Template]) -> int:
    return sum([row.size for row in rows])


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


def _audit_fields(row: Template) -> dict[str, object]:
    return {"active": row.active, "tags": row.tags, "shared": row.shared}


TEMPLATE_TYPE = ResourceType(
    name="template",
    level=LEVEL_10,
    counts_as="definitions",
    tables=(Templates,),
    audited={
        StoreTemplate: "store",
        ActivateTemplate: "activate",
        TagTemplate: "tag",
        ShareTemplate: "share",
        DeleteTemplate: "delete",
    },
    shown=_audit_fields,
    of_tenants=("template",),
    sealed={StoreTemplate: ("content",)},
    refusals={
        **named_table_errors("template", "unknown_template", Templates),
        Rejected.FULL: (
            "conflict",
            f"A template has at most {TAGS_MAX} tags, and the cluster holds {Templates.rows_max:,} "
            f"templates with {BYTES_MAX >> 20} MiB in all. Beyond that, each tenant has a "
            f"guaranteed share of {Templates.rows_share} templates with {BYTES_SHARE >> 20} MiB. "
            "Nothing was stored. Delete a tag or a template first.",
        ),
    },
)


@tenant_deletion(TEMPLATE_TYPE)
def _delete_template_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a deleted tenant's templates and its access to shared ones, because its name may be
    reused."""
    yield from delete_prefixed_rows(state, Templates, tenant)
    table = templates(state)
    for row in map(table.find, [*table.shared]):
        if row is not None and tenant in row.shared:
            table.put(replace(row, shared=tuple(each for each in row.shared if each != tenant)))
        yield
