"""The audit views of workflows, and their deletion with a tenant."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from cluster.machine.base.feature_levels import LEVEL_7
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.commands import MarkStep, RerunSteps
from cluster.machine.stored.workflows.resource_type import WORKFLOW_TYPE
from cluster.machine.stored.workflows.rows import WAITING

AUDITED_IDS_MAX = 31


def _audit_rerun(state: State, command: RerunSteps) -> tuple[str, Any]:
    ids, by_id = command.workflow_ids, state.tables.workflows.by_id
    statuses = Counter(lifecycle.STATUS[by_id[i].state] for i in ids if i in by_id)
    fields = {
        "workflows": dict(statuses),
        "steps": command.steps or "all",
        "downstream": command.downstream,
        "only_failed": command.only_failed,
    }
    more = f" and {len(ids) - AUDITED_IDS_MAX} more" if len(ids) > AUDITED_IDS_MAX else ""
    return f"workflow {', '.join(map(str, ids[:AUDITED_IDS_MAX]))}{more}", fields


@audit_view(WORKFLOW_TYPE)
def _describe_workflow(state: State, command: Any) -> tuple[str, Any]:
    if isinstance(command, RerunSteps):
        return _audit_rerun(state, command)
    row = state.tables.workflows.by_id.get(command.workflow_id)
    fields = None if row is None else {"name": row.name, "status": lifecycle.STATUS[row.state]}
    if row is not None and fields is not None and isinstance(command, MarkStep):
        for plan, step in zip(row.plans, row.steps, strict=True):
            if plan.id == command.step:
                status = "waiting" if step.state == WAITING else lifecycle.STATUS[step.state]
                fields |= {"step": plan.id, "step_status": status}
    return f"workflow {command.workflow_id}", fields


@tenant_deletion(WORKFLOW_TYPE)
def _delete_workflow_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's finished workflows. It has no running ones by now."""
    table = state.tables.workflows
    for flow in table.ended_in(f"{tenant}.") if state.level >= LEVEL_7 else ():
        table.forget(flow)
        yield
