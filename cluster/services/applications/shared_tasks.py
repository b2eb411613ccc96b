"""Keeps the workers of one application from running the jobs of another.

A submitted job names its task and queue, but not its application. Two applications of one tenant
*share* a task if one declares it in a queue that the other declares it in too, or serves.

A version with which two applications begin to share is refused, unless a deploy accepts that. If
they already share any task, no worker is refused, because a restart must not become an outage.
Their deploys stop instead.

A version keeps every queue that one of its workers has served, so a narrower `--queues` ends the
sharing only with the next version.
"""

from collections.abc import Collection
from itertools import product

from cluster.actors.applications.live_versions import active_workers
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.services.access.key_namespaces import covers
from cluster.services.access.queue_scope import ANY
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from quorate.wire.applications import FindingView

NAMED_MAX = 10

SharedTasks = dict[str, set[str]]  # task names, by the other application


def sharing_findings(
    state: State, version: Version, accepted: Collection[str]
) -> list[FindingView]:
    """Returns a finding for each other application that shares tasks, unless it is accepted."""
    return _findings(_shared_tasks(state, version.application, [version]), accepted)


def require_accepted_sharing(state: State, version: Version, accepted: Collection[str]) -> None:
    """Raises ProblemError if the version shares a task."""
    _require_none(sharing_findings(state, version, accepted))


def require_no_new_sharing(state: State, version: Version, accepted: Collection[str]) -> None:
    """Raises ProblemError if the version would make two applications share their first task."""
    name = version.application
    shared = _shared_tasks(state, name, [version])
    if shared and (row := state.tables.applications.find(name)) is not None:
        known = _shared_tasks(state, name, _versions_in_force(state, row))
        shared = {other: tasks for other, tasks in shared.items() if other not in known}
    _require_none(_findings(shared, accepted))


def _require_none(findings: list[FindingView]) -> None:
    if findings:
        raise ProblemError("conflict", "; ".join(each.text for each in findings))


def _shared_tasks(state: State, application: str, versions: list[Version]) -> SharedTasks:
    shared: SharedTasks = {}
    for row in state.tables.applications.rows():
        if row.name == application or prefix_owner(row.name) != prefix_owner(application):
            continue
        for own, other in product(versions, _versions_in_force(state, row)):
            for task in own.outline.tasks.keys() & other.outline.tasks.keys():
                if _takes_jobs(own, other, task) or _takes_jobs(other, own, task):
                    shared.setdefault(row.name, set()).add(task)
    return shared


def _versions_in_force(state: State, row: Application) -> list[Version]:
    """A current version or a canary counts without workers too, because its jobs may be waiting."""
    current = current_versions(state, row.name)
    return [
        each
        for each in state.tables.versions.of(row.name)
        if each.name in current
        or each.name in row.pools
        or row.state_of(each.release_name) == "canary"
        or any(active_workers(state, each))
    ]


def _takes_jobs(taker: Version, owner: Version, task: str) -> bool:
    """An API key for some queues claims no task in the other queues."""
    queue = owner.outline.tasks[task].queue
    if not all(covers(frozenset(each.allowed), queue) for each in (taker, owner)):
        return False
    queues = {taker.outline.tasks[task].queue, *taker.served}
    return not queues.isdisjoint((queue, ANY, with_tenant(ANY)))


def _findings(shared: SharedTasks, accepted: Collection[str]) -> list[FindingView]:
    findings = (_finding(without_tenant(name), tasks) for name, tasks in shared.items())
    return [each for each in findings if each.id not in accepted]


def _finding(other: str, tasks: set[str]) -> FindingView:
    names = ", ".join(sorted(tasks)[:NAMED_MAX])
    if len(tasks) > NAMED_MAX:
        names += f" and {len(tasks) - NAMED_MAX:,} more tasks"
    finding_id = f"shared:{other}"
    text = (
        f"the application {other} also has {names} in a queue that both use, so one would run the "
        "other's jobs. Rename the task, or give it a queue of its own in each application, and "
        f"keep workers out of the other's queue with --queues. If {other} is no longer used, run "
        f"`quorate apps delete {other}`. If either application may run these jobs, deploy and "
        f"promote with --accept {finding_id}"
    )
    return FindingView(finding_id, "warning", text)
