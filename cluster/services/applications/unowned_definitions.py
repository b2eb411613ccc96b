"""Finds the schedules and rules that a deploy would leave without an owner.

An application adopts the stored definitions that its code declares. If a definition left the code
before the application had a name, it keeps starting jobs, and no later deploy stops it. Such a
schedule usually has a tag that says so. A rule cannot be told from one that an operator has made.
"""

import shlex
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.hooks.views import event_rule_table
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Owned, OwnedKind, Version
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import ANY
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.hooks.triggered_jobs import decrypted, shown_job
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE
from quorate.wire.applications import DECLARED, FindingView

NAMED_MAX = 50


class Unowned(NamedTuple):
    """A definition that starts the task or workflow `work`. `declared_in` is the import path of the
    program that has stored it, if that is known."""

    kind: OwnedKind
    stored_as: str
    work: str
    queue: str
    declared_in: str = ""

    @property
    def name(self) -> str:
        return without_tenant(self.stored_as)


def unowned_definitions(
    node: NodeParts, version: Version, adopted: Iterable[Owned], *, is_first: bool
) -> Yielding[tuple[list[FindingView], list[str]]]:
    """Returns the plan's findings and notes. Only an application's first plan has findings, or
    names definitions that may have been made by hand."""
    state = node.raft.state
    owned = {*state.tables.applications.owners, *((each.kind, each.stored_as) for each in adopted)}
    work_of_others = _work_of_other_applications(state, version)
    left = []
    for each in _definitions(node, owned, with_rules=is_first):
        is_own_work = each.work in version.outline.tasks or each.work in version.outline.graphs
        if _is_served(version, each.queue) and (is_own_work or each.work not in work_of_others):
            left.append(each)
        yield
    declared = [each for each in left if each.declared_in]
    if not is_first:
        return [], _notes(declared)
    return [*map(_finding, declared)], _notes([each for each in left if not each.declared_in])


def _definitions(
    node: NodeParts, owned: set[tuple[str, str]], *, with_rules: bool
) -> Iterator[Unowned]:
    state = node.raft.state
    for row in [*state.tables.schedules.values()]:
        if ("schedule", row.id) not in owned and not row.ended:
            tag = next((each for each in row.spec.tags if each.startswith(DECLARED)), "")
            path = tag.removeprefix(DECLARED)
            yield Unowned("schedule", row.id, row.spec.name, row.spec.queue, path)
    for rule in [*event_rule_table(state).rows()] if with_rules else ():
        if ("rule", rule.name) not in owned and rule.tenant == PRINCIPAL.get().tenant:
            job, _ = shown_job(decrypted(node, rule))
            queue = with_tenant(job.get("queue", DEFAULT_QUEUE))
            yield Unowned("rule", rule.name, job.get("name", ""), queue)


def _work_of_other_applications(state: State, version: Version) -> set[str]:
    names = set[str]()
    for row in state.tables.applications.rows():
        current = state.tables.versions.find(row.current)
        if current is not None and row.name != version.application:
            names.update(current.outline.tasks, current.outline.graphs)
    return names


def _is_served(version: Version, queue: str) -> bool:
    served = {*version.served, *version.outline.queues}
    return PRINCIPAL.get().sees(queue) and not served.isdisjoint((queue, ANY, with_tenant(ANY)))


def _finding(schedule: Unowned) -> FindingView:
    text = (
        f"schedule {schedule.name} was declared in {schedule.declared_in} and is not in this code, "
        f"so it would keep starting {schedule.work} without an owner. If it has left the code, run "
        f"`quorate schedules delete {shlex.quote(schedule.name)}`"
    )
    return FindingView(f"unowned:{schedule.name}", "warning", text)


def _notes(definitions: list[Unowned]) -> list[str]:
    if not definitions:
        return []
    names = ", ".join(f"{each.kind} {each.name}" for each in definitions[:NAMED_MAX])
    if len(definitions) > NAMED_MAX:
        names += f" and {len(definitions) - NAMED_MAX:,} more"
    return [
        f"these definitions are not in this code, and keep starting jobs without an owner: "
        f"{names}. If one has left the code, delete it with `quorate schedules delete` or "
        "`quorate events off`"
    ]
