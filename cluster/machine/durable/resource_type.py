"""Declares the resource type of durable functions: tables, commands and error messages."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.machine.base.feature_levels import (
    LEVEL_10,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.reducer_registry import tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.command_results import Rejected
from cluster.machine.durable.child_call_table import Callers
from cluster.machine.durable.declarations import Declarations
from cluster.machine.durable.failed_steps import FailedSteps
from cluster.machine.durable.lock_holders import LockHolders
from cluster.machine.durable.loose_ends import LooseEnds
from cluster.machine.durable.shared_locks import SharedLocks
from cluster.machine.durable.step_journal import AcceptChanges, AdvanceFunctions
from cluster.machine.durable.streamed_calls import StreamedCalls
from cluster.machine.durable.table import Functions, PastEvents
from cluster.machine.durable.unconsumed_event_backlogs import (
    AwaitedTopics,
    Backlogs,
    DroppedTopics,
    WorkflowTopics,
)

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


FUNCTION_TYPE = ResourceType(
    name="function",
    level=LEVEL_10,
    later={
        LEVEL_12: (Backlogs, AwaitedTopics),
        LEVEL_13: (Declarations,),
        LEVEL_14: (
            AcceptChanges,
            "Called.is_named",
            "Called.has_new_inputs",
            "Function.repair",
            "Function.key_seed",
            "Function.awaited",
            "Wait.name_digest",
            "Wait.payload_digest",
        ),
        LEVEL_15: (
            "Begin.undos",
            "Call.other_names",
            "Call.must_finish",
            "Called.must_finish",
            "Called.public_job",
            "Called.unique_key",
            "Function.unused_undos",
            "Function.cancelled_waits",
            "Repair.accepted_release",
            "Function.call_seeds",
            "Repair.earlier_rounds",
            "Repair.payload_release",
            "Repair.may_have_compensated",
            "Repair.keeps_steps",
            "Repair.keyless_count",
            "Repeated.kept",
        ),
        LEVEL_16: (
            "Record.sent_by",
            "PastEvent.sent_by",
            "Begin.trim",
        ),
        LEVEL_18: (
            "AdvanceFunctions.tokens",
            FailedSteps,
            "Leave.failed_tries",
            "Leave.retains_locks",
            LockHolders,
            StreamedCalls,
            "Call.streams_after",
        ),
        LEVEL_19: (
            LooseEnds,
            SharedLocks,
            "Renew.payload_types",
            "Called.takes_types",
            "Called.output_types",
            "Call.stops_for_locks",
            "Call.is_detached",
            "Function.only_listens",
            "Leave.only_listens",
            "Leave.slotless_ms",
            "LockHolder.first_attempt",
            "LockHolder.only_locks",
            "PastEvent.types",
            "Publish.types",
            "Record.types",
            "Reply.types",
            "Wait.takes_types",
        ),
    },
    counts_as="steps",
    counted_apart={PastEvents: "events", Backlogs: "events", AwaitedTopics: "events"},
    tables=(
        Functions,
        PastEvents,
        Callers,
        Backlogs,
        AwaitedTopics,
        Declarations,
        FailedSteps,
        LockHolders,
        StreamedCalls,
        LooseEnds,
        SharedLocks,
    ),
    commands=(AdvanceFunctions, AcceptChanges),
    refusals={
        Rejected.JOB_OVER: ("conflict", "a job that this request refers to has already finished"),
        Rejected.TOO_MANY: ("conflict", "the function has too many steps and waits"),
        Rejected.LOCK_CYCLE: ("conflict", "the called job needs a lock that its caller retains"),
        Rejected.TOO_LARGE: ("payload_too_large", "the results of the function are too large"),
        Rejected.AFTER_REFUSED: (
            "conflict",
            "this change to the function was not applied because an earlier one was refused; "
            "send it again",
        ),
        Rejected.EVENTS_LOST: (
            "conflict",
            "Events of this topic were dropped to make room before the function first asked for "
            "them, so it may have missed some. Retry the job to go on with the events "
            "that are left.",
        ),
        Rejected.STEPS_FOLLOWED: (
            "not_retryable",
            "A retry of this function could repeat an effect, or go on as if compensated work "
            "still held. Look at `quorate jobs steps ID`, and retry the job alone with `quorate "
            "jobs retry ID`. If that needs `--from STEP` or `--failed-steps`, its refusal names "
            "the step and the command.",
        ),
        Rejected.CALLS_STOPPING: (
            "not_retryable",
            "A job that this function called is still running, and will be undone if it "
            "completes. Retry when that job has ended.",
        ),
        Rejected.MUST_FINISH: (
            "not_cancellable",
            "This call is working, and must finish so that it can be undone. Cancel its caller "
            "instead. To end the call without its undo, pass `--no-clean-up`.",
        ),
        Rejected.CALLED: ("conflict", "the function that called this job no longer waits for it"),
    },
)


@tenant_deletion(FUNCTION_TYPE)
def _delete_function_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's stored events, streamed calls and loose ends. Its functions are deleted
    with their jobs."""
    state.tables[AwaitedTopics].drop(tenant)
    state.tables[WorkflowTopics].drop(tenant)
    state.tables[DroppedTopics].drop(tenant)
    for events in (state.tables[PastEvents], state.tables[Backlogs]):
        for name in [name for name in events.by_name if name.startswith(f"{tenant}.")]:
            events.drop(name)
            yield
    streamed_calls = state.tables[StreamedCalls]
    for row in [each for each in streamed_calls.rows() if each.queue.startswith(f"{tenant}.")]:
        # A job that still exists was moved out of the tenant's queues.
        if row.job_id not in state.tables.jobs:
            streamed_calls.drop(row.job_id)
        yield
    for loose_end in [*state.tables.loose_ends.rows()]:
        if loose_end.queue.startswith(f"{tenant}.") and loose_end.job_id not in state.tables.jobs:
            state.tables.loose_ends.drop(loose_end.job_id)
        yield
