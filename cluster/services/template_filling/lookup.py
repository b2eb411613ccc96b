"""Looks up the templates and versions that the caller may use.

A tenant that uses a shared template sees only its active version, not drafts or earlier
versions.
"""

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.machine.stored.templates.tables import Templates
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection

ALL = "*"
ITEMS_PER_YIELD = 500


def is_owned_by_caller(row: Template) -> bool:
    return row.name.startswith(PRINCIPAL.get().prefix)


def owner_of(node: NodeParts, row: Template) -> str:
    """Returns the tenant that owns the template, or NO_TENANT for the operators' templates."""
    return node.data_keys.owner_of(row.name)


def _is_shared(row: Template) -> bool:
    """Returns whether the template has an active version and is shared with the caller's tenant."""
    return bool(row.active) and not {PRINCIPAL.get().tenant, ALL}.isdisjoint(row.shared)


def find(node: NodeParts, name: str) -> Template:
    """Returns the caller's template of this name, or else a shared one. Raises ProblemError."""
    table = templates(node.raft.state)
    row = table.find(with_tenant(name))
    if row is None and PRINCIPAL.get().tenant:
        row = table.find(name)
        row = row if row is not None and _is_shared(row) else None
    if row is None:
        raise problem_from_rejection(Rejected.UNKNOWN, about=table)
    return row


def find_own(node: NodeParts, name: str) -> Template:
    """Returns a template that the caller may change. Raises ProblemError."""
    row = find(node, name)
    if not is_owned_by_caller(row):
        raise shared_template_error(node, row)
    return row


def require_name_not_shared(node: NodeParts, name: str) -> None:
    """Raises ProblemError if `name` is the full name of a template that another tenant shares,
    because the caller evidently means to change that template. Names that operators share stay
    free."""
    row = templates(node.raft.state).find(name)
    if row is None or is_owned_by_caller(row) or not _is_shared(row):
        return
    if owner_of(node, row) != NO_TENANT:
        raise shared_template_error(node, row)


def shared_template_error(node: NodeParts, row: Template) -> ProblemError:
    owner = owner_of(node, row)
    owner_text = "the operators of this cluster" if owner == NO_TENANT else f"tenant {owner}"
    detail = f"{row.name} is shared by {owner_text}: only they can change it or choose its version"
    return ProblemError("forbidden", detail)


def usable_templates(table: Templates, after: str, limit: int) -> YieldingSearch[list[Template]]:
    """Returns up to `limit` own and shared templates whose names sort after `after`."""
    prefix = PRINCIPAL.get().prefix
    found = table.page(prefix, after, limit)
    for count, name in enumerate(table.shared.irange(after, inclusive=(False, True))):
        if not prefix or len(found) >= 2 * limit:
            break
        if count % ITEMS_PER_YIELD == ITEMS_PER_YIELD - 1:
            yield
        row = table.find(name)
        if (
            row is not None
            and not is_owned_by_caller(row)
            and _is_shared(row)
            and not table.find(with_tenant(name))
        ):
            found.append(row)
    yield
    return sorted(found, key=lambda row: row.name)[:limit]


def version_of(row: Template, number_or_tag: str | int | None) -> TemplateVersion:
    """Returns the version with this number or tag, by default the active one. Raises
    ProblemError."""
    number = row.active if number_or_tag in (None, "") else row.tags.get(str(number_or_tag), 0)
    if not number and str(number_or_tag).isdecimal() and str(number_or_tag).isascii():
        number = int(str(number_or_tag)[:20])
    if not is_owned_by_caller(row) and number != row.active:
        detail = (
            f"{row.name} belongs to another tenant, which chooses its version: leave this field out"
        )
        raise ProblemError("forbidden", detail, pointer="/version")
    version = row.version(number)
    if version is None and number_or_tag in (None, ""):
        version = row.versions[-1]  # No version is active yet, so use the newest draft.
    if version is None:
        available = f"{row.versions[0].number} to {row.versions[-1].number}"
        tags = f", and the tags {', '.join(row.tags)}" if row.tags else ""
        detail = (
            f"template {without_tenant(row.name)} has no version {number_or_tag}: there are "
            f"{available}{tags}"
        )
        raise ProblemError("unknown_template", detail, pointer="/version")
    return version
