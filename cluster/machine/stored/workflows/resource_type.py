"""Declares the tables and commands of workflows."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.stored.workflows.commands import (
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
from cluster.machine.stored.workflows.tables.item_results import ItemResults
from cluster.machine.stored.workflows.tables.workflows import (
    WORKFLOWS_MAX,
    WORKFLOWS_SHARE,
    WorkflowTable,
)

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
