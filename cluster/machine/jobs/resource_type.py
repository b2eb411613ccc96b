"""Declares the resource type "job": its tables, commands, audit entries and error messages."""

import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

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
from cluster.machine.base.reducer_registry import audit_view, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.command_results import Rejected
from cluster.machine.jobs.attempt_cpu_and_memory import MeasureJobs
from cluster.machine.jobs.commands import (
    AssignJobs,
    AssignMany,
    AssignNew,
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
    PostponeJobs,
    ReleaseJobs,
    RemakeJobs,
)
from cluster.machine.jobs.dead_letter_table import DeadLetters
from cluster.machine.jobs.dead_letters import PurgeDead, RetryFunctions, RetryJobs
from cluster.machine.jobs.description_and_metadata import JobNotes, NoteJobs
from cluster.machine.jobs.ending.stopping_jobs_table import StoppingJobs
from cluster.machine.jobs.keys.limit_key_table import JobKeys, KeyColumns, KeyJobs
from cluster.machine.jobs.keys.outbox_deduplication import Relays, forget_relays
from cluster.machine.jobs.keys.unique_and_idempotency_keys import RECEIPT_PREFIX
from cluster.machine.jobs.links.commands import AssignNext, SubmitDated, SubmitLinked
from cluster.machine.jobs.links.tables import CallbackTable, DependentTable
from cluster.machine.jobs.lock_queues import LockQueues
from cluster.machine.jobs.per_job_cost_totals import Spending
from cluster.machine.jobs.single_submissions import SubmitEach
from cluster.machine.jobs.storage.submit_commands import SubmitJobs, SubmitMixed
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

IDS_SHOWN_MAX = 20


def jobs_audit_target(job_ids: list[int]) -> str:
    more = ", ..." if len(job_ids) > IDS_SHOWN_MAX else ""
    return f"jobs {', '.join(map(str, job_ids[:IDS_SHOWN_MAX]))}{more}"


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


@audit_view(JOB_TYPE)
def _describe_job(state: State, command: Any) -> tuple[str, Any]:
    if not isinstance(command, ChangeJob):
        return jobs_audit_target(command.job_ids), None
    job = state.tables.jobs.get(command.job_id)
    details = job and {
        "queue": job.spec_row.spec.queue,
        "priority": job.spec_row.spec.priority,
        "run_at_ms": job.run_at_ms,
        "payload_crc32": zlib.crc32(bytes(job.payload)),
    }
    return jobs_audit_target([command.job_id]), details


@tenant_deletion(JOB_TYPE)
def _delete_job_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a deleted tenant's relays, idle queues and leftover keys. Such a key would give
    a new tenant of that name an old job in place of a new one."""
    yield from forget_relays(state, tenant, effects)
    tables, prefix = state.tables, f"{tenant}."
    if state.level < LEVEL_12 or tables.idle_queues is None:
        return
    for name in [name for name in tables.idle_queues if name.startswith(prefix)]:
        del tables.idle_queues[name], tables.queues[name]
        yield
    yield from tables.uniques.erase(
        lambda key, record: key.startswith(prefix) and record.expires_ms > 0
    )
    if state.level >= LEVEL_13:
        beginnings = prefix, RECEIPT_PREFIX + prefix
        yield from tables.requests.erase(
            lambda key, _: key.startswith(beginnings) and SCOPE_SEPARATOR in key
        )
