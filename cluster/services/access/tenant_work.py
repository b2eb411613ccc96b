"""Finds the work under a tenant's prefix. Whoever gets a key of that tenant can read that work."""

from collections.abc import Iterator
from itertools import chain

from cluster.actors.history.cluster_reads import HistoryRead, read_history
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.command_encryption import queues_in
from cluster.actors.time_slicing import TimeSlicer
from cluster.history.record_types import HistoryQuery
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.splits.cross_tenant_references import sources_of_jobs
from cluster.machine.reducers.tenants.views import is_tenant
from cluster.machine.reducers.workflows import views as workflow_views
from cluster.machine.state import State
from cluster.machine.stored.applications.tables import Versions
from cluster.machine.stored.hooks.rows import Hook, Rule
from cluster.machine.stored.hooks.tables import Hooks, Rules
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.tenants.tables import NO_TENANT
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.base.errors import ProblemError


async def reject_adoption(node: NodeParts, tenant: str) -> None:
    """Raises ProblemError if the tenant does not exist yet, and would get work that is not its own.
    Call it in each route that creates a tenant as a side effect."""
    await reject_loss_of_encryption(node, tenant)
    if _is_new(node, tenant) and await _has_work(node, tenant):
        prefix = prefix_for_tenant(tenant)
        raise ProblemError(
            "conflict",
            f"queues or schedules named {prefix}* exist, and a new tenant {tenant} could read "
            "their jobs: choose another name, or let an admin give them to the tenant first with "
            f"`quorate access quotas {tenant} --jobs none`",
        )


async def reject_loss_of_encryption(node: NodeParts, tenant: str) -> None:
    """Raises ProblemError if the tenant does not exist yet, and would take queues away from the key
    of `default`. Only the route that creates a tenant together with its data key may do that."""
    if not (node.data_keys.encrypts_files(NO_TENANT) and _is_new(node, tenant)):
        return
    await node.raft.between_entries()
    if (
        any(sources_of_jobs(node.raft.state, tenant))
        or tenant in map(prefix_owner, _prepared_queues(node.raft.state))
        or any(crossing_triggers(node, frozenset((tenant,))))
        or await _has_work(node, tenant)
    ):
        raise ProblemError(
            "conflict",
            f"work named {prefix_for_tenant(tenant)}* is encrypted, and a new tenant {tenant} "
            f"would store it in plain text: choose another name, or add the line `{tenant}=KEY` to "
            f"encryption_key_file and create the tenant with `quorate access encrypt {tenant}`",
        )


def _prepared_queues(state: State) -> Iterator[str]:
    """Names the queues that workers serve, that have settings, or that applications declare."""
    tables = state.tables
    for worker in tables.workers.values():
        yield from worker.spec.queues
    yield from (row.name for row in tables.controls.rows() if row.kind == "queue")
    yield from (row.subject.name for row in tables.limits.rows() if row.subject.kind == "queue")
    for version in tables[Versions].rows():
        yield from version.outline.queues


def _is_new(node: NodeParts, tenant: str) -> bool:
    return tenant not in ("", NO_TENANT) and not is_tenant(node.raft.state, tenant)


async def _has_work(node: NodeParts, tenant: str) -> bool:
    prefix = prefix_for_tenant(tenant)
    return bool(
        any(queue.name.startswith(prefix) for queue in views.queues(node.raft.state))
        or await schedule_ids(node, tenant)
        or await count_unfinished_workflows(node, tenant)
        or await _has_ended_work(node, QueueSet(beginnings=(prefix,)))
    )


async def _has_ended_work(node: NodeParts, queues: QueueSet) -> bool:
    """Ended work outlives its queue's entry in the list of queues. Raises HistoryError."""
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    for found in chain(
        views.scan_dead_letters(state, views.JobFilter(queues=queues)),
        workflow_views.workflows(state, 0, "", "", queues),
    ):
        if found:
            return True
        await slicer.step()
    await node.raft.between_entries()
    read = HistoryRead("list", query=HistoryQuery(queues=queues))
    return bool((await read_history(node, read)).rows)


async def count_unfinished_workflows(node: NodeParts, tenant: str) -> int:
    """Counts the tenant's unfinished workflows. A workflow that waits for an event may have no
    job."""
    prefix, count = prefix_for_tenant(tenant), 0
    slicer = TimeSlicer(node.clock)
    for view in workflow_views.workflows(node.raft.state, 0, "", ""):
        await slicer.step()
        if view is not None and not view.ended_ms:
            count += any(queue.startswith(prefix) for queue in view.queues)
    return count


async def schedule_ids(node: NodeParts, tenant: str) -> list[str]:
    """Returns the tenant's schedules, and other schedules that start jobs in its queues. A later
    tenant with the same name could read both."""
    prefix, tables = prefix_for_tenant(tenant), node.raft.state.tables
    found, slicer = [], TimeSlicer(node.clock)
    for row in [*tables.schedules.values()]:
        workflow = tables.schedule_workflows.find(row.id)
        steps = () if workflow is None else workflow.steps
        names = row.id, row.spec.queue, *(step.spec.queue for step in steps)
        if any(name.startswith(prefix) for name in names):
            found.append(row.id)
        await slicer.step()
    return sorted(found)


def crossing_triggers(node: NodeParts, tenants: frozenset[str]) -> Iterator[str]:
    """Name the rules and webhooks without a tenant whose names and queues, also of follow-up jobs,
    belong only partly to these tenants. The state machine cannot check encrypted ones. Raises
    DataKeyMissing."""
    state_tables = node.raft.state.tables
    rows: list[Rule | Hook] = [*state_tables[Rules].rows(), *state_tables[Hooks].rows()]
    for row in rows:
        job = b"" if row.tenant else node.data_keys.decrypt(row.job, "")
        # A job whose key was deleted stays encrypted, and can never start.
        names = [row.name, *queues_in(job)] if job.startswith(b"{") else []
        if len({prefix_owner(name) in tenants for name in names}) > 1:
            yield f"the {'rule' if isinstance(row, Rule) else 'webhook'} {row.name}"
