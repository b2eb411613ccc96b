"""Declares the resource type of schedules: tables, commands, audit entries and error messages."""

import zlib
from typing import TYPE_CHECKING, Any

from msgspec import to_builtins

from cluster.machine.base.feature_levels import (
    BASE_LEVEL,
    LEVEL_5,
    LEVEL_6,
    LEVEL_10,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_19,
)
from cluster.machine.base.reducer_registry import audit_view
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.command_results import Rejected
from cluster.machine.schedules.commands import (
    CancelBackfill,
    DeleteSchedule,
    FireDatedSchedule,
    FireSchedule,
    NoteInput,
    NoteOmissions,
    PauseSchedule,
    PutLinkedSchedule,
    PutOpenSchedule,
    PutPipelineSchedule,
    PutSchedule,
    ReplanSchedule,
    ResumeSchedule,
    SetReleases,
    SkipIntervals,
    StartBackfill,
    StartDatedBackfill,
    StopBackfill,
    TriggerDatedSchedule,
    TriggerSchedule,
    UpdateRuns,
)
from cluster.machine.schedules.ledger import Ledgers
from cluster.machine.schedules.runs_by_occurrence import RunIndex
from cluster.machine.schedules.side_tables import (
    OutdatedRuns,
    ScheduleLinkTable,
    ScheduleOmissionTable,
    ScheduleWorkflowTable,
)

if TYPE_CHECKING:
    from cluster.machine.state import State


SCHEDULE_TYPE = ResourceType(
    name="schedule",
    level=BASE_LEVEL,
    later={
        LEVEL_5: (
            "PauseSchedule.expected_version",
            "ResumeSchedule.expected_version",
            "TriggerSchedule.expected_version",
            "DeleteSchedule.expected_version",
        ),
        LEVEL_6: (ScheduleLinkTable, PutLinkedSchedule),
        LEVEL_10: ("DeleteSchedule.undo_id",),
        LEVEL_12: (
            *(ScheduleOmissionTable, PutOpenSchedule, NoteOmissions),
            *(ScheduleWorkflowTable, RunIndex, PutPipelineSchedule, FireDatedSchedule),
            *(TriggerDatedSchedule, StartDatedBackfill, CancelBackfill),
        ),
        LEVEL_13: (
            *(Ledgers, "PutPipelineSchedule.depends_on_past"),
            *("FireDatedSchedule.gaps", "ResumeSchedule.gaps"),
        ),
        LEVEL_14: (
            *(OutdatedRuns, UpdateRuns, NoteInput, SkipIntervals),
            *("Interval.extra", "Ledger.max_active_runs", "PutPipelineSchedule.max_active_runs"),
            *("TriggerDatedSchedule.overwrites_ms", "Ledger.unsettled"),
            *("Ledger.settled", "Ledger.uses", "StartDatedBackfill.gaps"),
        ),
        LEVEL_15: (
            *("NoteInput.waiting_job_id", "IntervalFacts.unmet", "IntervalFacts.sent"),
            *("IntervalFacts.start_timezone", "LogicalTime.start_timezone"),
        ),
        LEVEL_19: ("EventRecord.types",),
    },
    counts_as="schedules",
    tables=(
        *(ScheduleLinkTable, ScheduleOmissionTable, ScheduleWorkflowTable),
        *(RunIndex, Ledgers, OutdatedRuns),
    ),
    commands=(
        FireSchedule,
        FireDatedSchedule,
        ReplanSchedule,
        SetReleases,
        NoteOmissions,
        UpdateRuns,
        NoteInput,
    ),
    audited={
        PutSchedule: "store",
        PutLinkedSchedule: "store",
        PutOpenSchedule: "store",
        PutPipelineSchedule: "store",
        PauseSchedule: "pause",
        ResumeSchedule: "resume",
        TriggerSchedule: "trigger",
        TriggerDatedSchedule: "trigger",
        DeleteSchedule: "delete",
        StartBackfill: "backfill",
        StartDatedBackfill: "backfill",
        StopBackfill: "stop backfill",
        CancelBackfill: "cancel backfill",
        SkipIntervals: "skip dates",
    },
    of_tenants=("schedule",),
    refusals={
        Rejected.UNKNOWN_SCHEDULE: ("unknown_schedule", "no schedule has this id"),
        Rejected.STALE_FIRE: (
            "conflict",
            "this occurrence of the schedule has already started a run",
        ),
        Rejected.SUPERSEDED: (
            "conflict",
            "a later run of the same date has superseded this run, so it would write outdated "
            "data: use the run that `quorate schedules dates` lists, or backfill the date",
        ),
        Rejected.PAST_UNFINISHED: (
            "conflict",
            "this run's schedule has `depends_on_past`, and the previous date has not succeeded: "
            "repair that date first",
        ),
        Rejected.PAUSED: ("conflict", "the schedule is paused"),
        Rejected.ENDED: (
            "ended",
            "the schedule has ended because it reached its maximum number of runs",
        ),
        Rejected.UNKNOWN_BACKFILL: ("unknown_backfill", "no backfill in progress has this number"),
    },
)


@audit_view(SCHEDULE_TYPE)
def _describe_schedule(state: State, command: Any) -> tuple[str, Any]:
    schedule_id: str = command.schedule_id
    row = state.tables.schedules.get(schedule_id)
    if row is None:
        return f"schedule {schedule_id}", None
    return f"schedule {schedule_id}", {
        "version": row.version,
        "task": row.spec.name,
        "queue": row.spec.queue,
        "priority": row.spec.priority,
        "payload_crc32": zlib.crc32(row.payload),  # Not every reader may see payloads.
        "plan": to_builtins(row.plan),
        "overlap": row.overlap,
        "paused": row.paused,
        "note": row.note,
    }
