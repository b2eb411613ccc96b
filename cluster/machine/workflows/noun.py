"""Declares the resource type of workflows: tables, commands, audit entries and error messages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from cluster.machine.base.levels import CORRECTIONS, SHARING
from cluster.machine.base.noun import Noun
from cluster.machine.base.tenant_quotas import full_text
from cluster.machine.jobs import lifecycle
from cluster.machine.results import Rejected
from cluster.machine.workflows.commands import (
    CancelWorkflow,
    PauseWorkflow,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.workflows.table import WORKFLOWS_MAX, WORKFLOWS_SHARE, WorkflowTable

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


def _audit_view(state: State, command: Any) -> tuple[str, Any]:
    row = state.tables.workflows.by_id.get(command.workflow_id)
    shown = None if row is None else {"name": row.name, "status": lifecycle.STATUS[row.state]}
    return f"workflow {command.workflow_id}", shown


def _forget(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's finished workflows. It has no running ones by now."""
    table = state.tables.workflows
    for workflow_id in table.ended_in(f"{tenant}.") if state.level >= CORRECTIONS else ():
        table.forget(workflow_id)
        yield


NOUN = Noun(
    name="workflow",
    level=SHARING,
    tables=(WorkflowTable,),
    commands=(SubmitWorkflow,),
    audited={
        CancelWorkflow: "cancel",
        RetryWorkflow: "retry",
        PauseWorkflow: "pause or resume",
    },
    reducers=("workflows.requests", "workflows.pausing"),
    look=_audit_view,
    forget=_forget,
    refusals={
        Rejected.FULL: (
            "conflict",
            full_text(
                "running workflows",
                WORKFLOWS_MAX,
                WORKFLOWS_SHARE,
                "Try again when some have ended.",
            ),
        )
    },
)
