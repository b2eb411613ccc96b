"""Declares the tables and commands of schedules and calendars."""

from cluster.machine.base.command_results import Rejected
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
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.schedules.commands import (
    CancelBackfill,
    DeleteCalendar,
    DeleteSchedule,
    FireDatedSchedule,
    FireSchedule,
    NoteInput,
    NoteOmissions,
    PauseSchedule,
    PutCalendar,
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
from cluster.machine.stored.schedules.tables.calendars import Calendars
from cluster.machine.stored.schedules.tables.ledgers import Ledgers
from cluster.machine.stored.schedules.tables.runs_by_occurrence import RunIndex
from cluster.machine.stored.schedules.tables.side_tables import (
    OutdatedRuns,
    ScheduleLinkTable,
    ScheduleOmissionTable,
    ScheduleWorkflowTable,
)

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

CALENDAR_TYPE = ResourceType(
    name="calendar",
    level=BASE_LEVEL,
    counts_as="definitions",
    tables=(Calendars,),
    audited={PutCalendar: "store", DeleteCalendar: "delete"},
    shown=lambda row: {"version": row.version, "days": len(row.days)},
    refusals={
        Rejected.UNKNOWN_CALENDAR: ("unknown_calendar", "no calendar has this name"),
        Rejected.IN_USE: ("in_use", "a schedule uses this calendar: change the schedule first"),
    },
)
