"""Declares the resource type of workflows: tables, commands, audit entries and error messages."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_7,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.reducer_registry import audit_view, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.command_results import Rejected
from cluster.machine.jobs import lifecycle
from cluster.machine.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    LimitFanOuts,
    MarkStep,
    NameAwaitedEvent,
    PauseWorkflow,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitDatedWorkflow,
    SubmitWorkflow,
    TakeCurrentGraph,
)
from cluster.machine.workflows.item_results import ItemResults
from cluster.machine.workflows.table import WAITING, WORKFLOWS_MAX, WORKFLOWS_SHARE, WorkflowTable

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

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


WORKFLOW_TYPE = ResourceType(
    name="workflow",
    level=LEVEL_6,
    later={
        LEVEL_12: (SubmitDatedWorkflow, RerunSteps, MarkStep),
        LEVEL_13: (
            *(ItemResults, RerunWithGraph, EvictWorkflows, NameAwaitedEvent),
            *("StepPlan.handles_failure", "StepPlan.teardown_of"),
        ),
        LEVEL_14: (
            *(LimitFanOuts, "Header.item_allowance"),
            *("StepPlan.failure_rule", "Step.bare_items", "Header.stopped_at_level_13"),
            *("Step.created_jobs", "Step.first_items", "Workflow.replaced_graphs"),
            *("Workflow.continued_step", "Step.done_pages"),
            *("Step.completed_undos", "Step.purged_undos"),
        ),
        LEVEL_15: (TakeCurrentGraph, "Step.writers", "MarkStep.events"),
        LEVEL_16: (
            "RetryWorkflow.decision",
            "RerunSteps.decision",
            "Step.sent_by",
            "RerunWithGraph.decision",
        ),
        LEVEL_18: ("StepPlan.needs_new_event",),
        LEVEL_19: (
            *("StepPlan.type_texts", "ResultPage.types"),
            *("Step.item_types", "Step.item_type_numbers", "Step.owed_types"),
            "Step.cancelled_items",
            "StepPlan.on_workflow_failure",
        ),
    },
    counts_as="workflows",
    tables=(WorkflowTable, ItemResults),
    commands=(
        SubmitWorkflow,
        SubmitDatedWorkflow,
        EvictWorkflows,
        NameAwaitedEvent,
        LimitFanOuts,
        TakeCurrentGraph,
    ),
    audited={
        CancelWorkflow: "cancel",
        RetryWorkflow: "retry",
        PauseWorkflow: "pause or resume",
        RerunSteps: "rerun",
        RerunWithGraph: "rerun with another graph",
        MarkStep: "mark step",
    },
    refusals={
        Rejected.CONFLICT: (
            "conflict",
            "Another workflow holds this key. Use another key, or continue that workflow.",
        ),
        Rejected.FULL: (
            "conflict",
            table_full_message(
                "running workflows",
                WORKFLOWS_MAX,
                WORKFLOWS_SHARE,
                "Try again when some have ended.",
            ),
        ),
    },
)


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
