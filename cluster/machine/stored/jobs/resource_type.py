"""Declares the tables and commands of jobs."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import (
    BASE_LEVEL,
    LEVEL_3,
    LEVEL_4,
    LEVEL_6,
    LEVEL_9,
    LEVEL_10,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_17,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.jobs.commands import (
    AssignJobs,
    AssignMany,
    AssignNew,
    AssignNext,
    AssignRun,
    AssignSubmitted,
    CancelJobs,
    CancelWithoutCleanUp,
    ChangeJob,
    CompleteJobs,
    CompleteMany,
    CorrectCost,
    ExpireOfRelease,
    FailByOutage,
    FailJobs,
    HoldJobs,
    KeyColumns,
    KeyJobs,
    MeasureJobs,
    NoteJobs,
    NoteStreaming,
    PostponeJobs,
    PurgeDead,
    ReleaseJobs,
    RemakeJobs,
    RetryFunctions,
    RetryJobs,
    SaveCheckpoints,
    SubmitDated,
    SubmitEach,
    SubmitJobs,
    SubmitLinked,
    SubmitMixed,
)
from cluster.machine.stored.jobs.tables.checkpoints import Checkpoints
from cluster.machine.stored.jobs.tables.cost_totals import Spending
from cluster.machine.stored.jobs.tables.dead_letters import DeadLetters
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys
from cluster.machine.stored.jobs.tables.links import CallbackTable, DependentTable
from cluster.machine.stored.jobs.tables.notes import JobNotes
from cluster.machine.stored.jobs.tables.outbox_deduplication import Relays
from cluster.machine.stored.jobs.tables.stopping_jobs import StoppingJobs
from cluster.machine.stored.jobs.tables.streamed_jobs import StreamedJobs
from cluster.machine.stored.locks.tables.lock_queues import LockQueues

JOB_TYPE = ResourceType(
    name="job",
    level=BASE_LEVEL,
    later={
        LEVEL_3: (AssignNew,),
        LEVEL_4: (AssignMany, CompleteMany),
        LEVEL_6: (
            *(SubmitLinked, SubmitMixed, KeyJobs, KeyColumns, AssignNext, AssignRun, PostponeJobs),
            *(FailByOutage, ChangeJob, CorrectCost),
            *(DependentTable, CallbackTable, JobKeys, LockQueues),
        ),
        LEVEL_9: (StoppingJobs,),
        LEVEL_10: (
            *(Relays, HoldJobs, RemakeJobs, ExpireOfRelease),
            *("RetryJobs.keeps", "RetryJobs.release"),
            *("CancelJobs.undo_id", "RetryJobs.undo_id", "PurgeDead.undo_id"),
            "CancelJobs.only_pending",
            *(JobNotes, NoteJobs, "ChangeJob.notes", "Needs.notes"),
            *(Spending, MeasureJobs),
        ),
        LEVEL_12: (SubmitDated, RetryFunctions, AssignSubmitted),
        LEVEL_13: (CancelWithoutCleanUp, SubmitEach),
        LEVEL_14: ("RetryFunctions.new_keys", "DeadColumns.checkpoints"),
        LEVEL_15: (
            "RetryFunctions.keeps_steps",
            "RetryFunctions.keeps_round",
            "RetryFunctions.is_forced",
            "JobSpec.contract",
            "JobChanges.keys",
        ),
        LEVEL_16: (
            "RetryFunctions.decisions",
            "ChangeJob.decision",
            "MeasureJobs.killed_children",
            "Use.killed_children",
            "FailByOutage.is_final",
        ),
        LEVEL_17: (
            "FailByOutage.free_retries_ms",
            "MeasureJobs.read_public_id",
            "Use.read_public_id",
            "MeasureJobs.saw_stop",
            "Use.saw_stop",
        ),
        LEVEL_18: (
            "KeyedJob.charge",
            "JobKey.is_one_given",
            "KeyChange.is_one_given",
            "JobSpec.has_own_retries",
            "FailByOutage.not_before_ms",
            "Dependents.supersedes",
        ),
        LEVEL_19: (
            "Dependents.superseded",
            *(f"{kind}Group.on_conflict=7" for kind in ("Job", "Mixed", "Linked", "Dated")),
            "Use.unlisted_ms",
            "Use.has_suspended",
            "JobSpec.payload_types",
            "JobSpec.progress_timeout_ms",
            "JobChanges.payload_types",
            "CompleteJobs.output_types",
            "CompleteMany.output_types",
        ),
    },
    counts_as="jobs",
    counted_apart={DeadLetters: "dead_letters", Relays: "keys"},
    tables=(
        *(DeadLetters, DependentTable, CallbackTable, JobKeys, LockQueues, StoppingJobs, Relays),
        *(JobNotes, Spending),
    ),
    commands=(
        SubmitJobs,
        SubmitEach,
        SubmitMixed,
        SubmitLinked,
        SubmitDated,
        KeyJobs,
        KeyColumns,
        NoteJobs,
        MeasureJobs,
        AssignJobs,
        AssignNew,
        AssignSubmitted,
        AssignRun,
        AssignMany,
        AssignNext,
        CompleteJobs,
        CompleteMany,
        FailJobs,
        FailByOutage,
        ReleaseJobs,
        PostponeJobs,
        CorrectCost,
        ExpireOfRelease,
        HoldJobs,
    ),
    audited={
        CancelJobs: "cancel",
        CancelWithoutCleanUp: "cancel",
        RetryJobs: "retry",
        RetryFunctions: "retry",
        ChangeJob: "change",
        RemakeJobs: "remake",
        PurgeDead: "purge",
    },
    refusals={
        Rejected.UNKNOWN_JOB: ("unknown_job", "no job has this id"),
        Rejected.STALE_ATTEMPT: (
            "stale_attempt",
            "this attempt is no longer running: the job has ended or was given to another attempt",
        ),
        Rejected.NOT_READY: ("conflict", "the job has begun already"),
        Rejected.CONFLICT: (
            "conflict",
            "Another job or workflow now holds the unique key of this job, or of its workflow. "
            "Wait until that work has ended, or cancel it.",
        ),
        Rejected.FINISHED: ("not_cancellable", "the job is finished already"),
        Rejected.NOT_DEAD: (
            "not_retryable",
            "only a job among the dead letters can be retried; to run any other job "
            "again, clone it, but cancel it first if it has not ended",
        ),
        Rejected.OLD_INPUTS: (
            "not_retryable",
            "an earlier step has changed since this job got its inputs, so the job would use "
            "outdated data: use `quorate workflows rerun --failed` on its workflow instead",
        ),
        Rejected.UNDONE: (
            "not_retryable",
            "the workflow of this job was undone or torn down: retry the whole workflow instead",
        ),
    },
)

CHECKPOINT_TYPE = ResourceType(
    name="checkpoint",
    level=LEVEL_6,
    counts_as="steps",
    tables=(Checkpoints,),
    commands=(SaveCheckpoints,),
    later={LEVEL_19: ("Checkpoint.has_types", "SaveCheckpoints.with_types")},
)

STREAM_TYPE = ResourceType(
    name="stream",
    level=LEVEL_15,
    counts_as="jobs",
    tables=(StreamedJobs,),
    commands=(NoteStreaming,),
)
