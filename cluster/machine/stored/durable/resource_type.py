"""Declares the tables and commands of durable functions."""

from cluster.machine.base.command_results import Rejected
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
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.durable.commands import (
    AcceptChanges,
    AdvanceFunctions,
    AnswerQuestion,
    TellQuestion,
)
from cluster.machine.stored.durable.tables.child_calls import Callers
from cluster.machine.stored.durable.tables.declarations import Declarations
from cluster.machine.stored.durable.tables.event_backlogs import AwaitedTopics, Backlogs
from cluster.machine.stored.durable.tables.failed_steps import FailedSteps
from cluster.machine.stored.durable.tables.functions import Functions, PastEvents
from cluster.machine.stored.durable.tables.loose_ends import LooseEnds
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls
from cluster.machine.stored.locks.tables.lock_holders import LockHolders
from cluster.machine.stored.locks.tables.shared_locks import SharedLocks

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
            "Called.reads_json",
            "Call.reads_json",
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

QUESTION_TYPE = ResourceType(
    name="question",
    level=LEVEL_10,
    counts_as="mailboxes",
    tables=(Questions,),
    commands=(TellQuestion,),
    audited={AnswerQuestion: "answer"},
    refusals={
        Rejected.UNKNOWN: (
            "unknown_question",
            "no question has this id, or it ended too long ago to be remembered",
        ),
    },
)
