"""The commands for schedules and calendars. `cluster.machine.commands` has the rules for all."""

from msgspec import Struct

from cluster.machine.base.column_validation import check_same_length, is_increasing
from cluster.machine.base.schedule_timing_types import Count, Gap, Id, MissedRange, Ms, TimingPlan
from cluster.machine.stored.jobs.rows import Callback, JobChanges, JobSpec, Needs, Overlap
from cluster.machine.stored.schedules.rows import (
    BACKFILL_NOMINALS_MAX,
    CALENDAR_DAYS_MAX,
    Omissions,
    ScheduledWorkflow,
)


class PutSchedule(Struct, array_like=True, frozen=True, gc=False, tag=9):
    """Create a schedule, or overwrite its definition if `replace` is set.

    An empty `schedule_id` lets the state machine choose one. Commands of the first release have no
    `plan`, which is then derived from `cron` or `every_ms`.
    """

    schedule_id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: Ms
    next_fire_ms: Ms
    replace: bool = False
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0
    plan: TimingPlan | None = None
    overlap: Overlap = "allow_all"
    max_executions: Count = 0  # 0: no limit
    next_nominal_ms: Ms = 0  # 0: equal to the fire time
    paused: bool = False
    note: str = ""  # the reason for the pause
    expected_version: Count = 0  # 0: any
    reason: str = ""


class PutLinkedSchedule(PutSchedule, array_like=True, frozen=True, gc=False, tag=120):
    """A `PutSchedule` that also sets the callbacks, locks, keys and notes of each run."""

    on_success: Callback | None = None
    on_failure: Callback | None = None
    needs: Needs | None = None


class PutOpenSchedule(PutLinkedSchedule, array_like=True, frozen=True, gc=False, tag=251):
    """Stores a schedule whose request omitted some job options. `expected_omissions` is compared
    like `expected_version`, because `NoteOmissions` does not change the version."""

    omissions: Omissions = Omissions()
    expected_omissions: Omissions | None = None


class PutPipelineSchedule(PutOpenSchedule, array_like=True, frozen=True, gc=False, tag=260):
    """Stores a schedule whose ledger keeps `keep_runs` intervals. With `workflow`, each run is a
    workflow."""

    workflow: ScheduledWorkflow | None = None
    keep_runs: Count = 0
    depends_on_past: bool = False
    max_active_runs: Count = 0


class NoteOmissions(Struct, array_like=True, frozen=True, gc=False, tag=252):
    """Updates the record of which job options a schedule's request gave explicitly, and which
    follow the task's declaration. It is used when the resulting definition is unchanged."""

    schedule_id: str
    expected_version: Count
    omissions: Omissions


class UpdateRuns(Struct, array_like=True, frozen=True, gc=False, tag=356):
    """Let these outdated runs follow their schedules, as far as they can. See `following_runs`."""

    run_ids: tuple[int, ...]


class PauseSchedule(Struct, array_like=True, frozen=True, gc=False, tag=10):
    schedule_id: str
    note: str = ""
    expected_version: Count = 0  # 0: any


class ResumeSchedule(Struct, array_like=True, frozen=True, gc=False, tag=11):
    """Resume a paused schedule. `missed` lists the occurrences that fell into the pause."""

    schedule_id: str
    next_fire_ms: Ms
    next_nominal_ms: Ms = 0
    missed: list[MissedRange] = []
    expected_version: Count = 0  # 0: any
    gaps: tuple[Gap, ...] = ()


class FireSchedule(Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Launch the due occurrences of a schedule exactly once, and plan the next one.

    The command is rejected unless `expected_fire_ms` is still the next fire time and the new next
    occurrence comes after it. `next_fire_ms` 0 ends the schedule, for the reason in `ended`.

    `launches` are on time and go to the overlap policy at once (None: the expected occurrence).
    `late` occurrences wait in the catch-up backlog. `missed` ones are only recorded. All three hold
    nominal times.
    """

    schedule_id: str
    expected_fire_ms: Ms
    next_fire_ms: Ms
    skipped: Count = 0  # first release only: occurrences older than the catch-up window
    next_nominal_ms: Ms = 0
    launches: list[Ms] | None = None
    late: list[Ms] = []
    missed: list[MissedRange] = []
    version: Count = 0  # of the definition that was evaluated; 0: any
    ended: str = ""


class FireDatedSchedule(FireSchedule, array_like=True, frozen=True, gc=False, tag=261):
    """A `FireSchedule` with the start of the data interval for each of `late` and `launches`."""

    starts: list[Ms] = []
    gaps: tuple[Gap, ...] = ()


class TriggerSchedule(Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Run a schedule now, outside its plan, optionally with changes such as another payload."""

    schedule_id: str
    changes: JobChanges = JobChanges()
    overlap: Overlap = "allow_all"
    expected_version: Count = 0  # 0: any


class TriggerDatedSchedule(TriggerSchedule, array_like=True, frozen=True, gc=False, tag=262):
    """A `TriggerSchedule` with the start of the run's data interval. `overwrites_ms` is the nominal
    time of the daily interval that has the same date, or 0."""

    start_ms: Ms = 0
    overwrites_ms: Ms = 0


class DeleteSchedule(Struct, array_like=True, frozen=True, gc=False, tag=14):
    schedule_id: str
    expected_version: Count = 0  # 0: any
    undo_id: Id = 0


class StartBackfill(Struct, array_like=True, frozen=True, gc=False, tag=19):
    """Run past occurrences under a separate overlap policy.

    Without `per_minute`, the next occurrence starts as soon as the policy has room. With it,
    occurrences go to the policy at that rate.
    """

    schedule_id: str
    nominals: list[Ms]
    overlap: Overlap
    per_minute: Count = 0
    note: str = ""

    def __post_init__(self) -> None:
        if not 0 < len(self.nominals) <= BACKFILL_NOMINALS_MAX:
            raise ValueError(
                f"the log command is malformed: a backfill needs 1 to {BACKFILL_NOMINALS_MAX} "
                f"nominal times, but has {len(self.nominals)}"
            )
        if not is_increasing(self.nominals):
            raise ValueError(
                "the log command is malformed: the nominal times of a backfill must increase"
            )


class StartDatedBackfill(StartBackfill, array_like=True, frozen=True, gc=False, tag=263):
    """A `StartBackfill` with the start of the data interval for each of `nominals`.

    `max_parallel` replaces the overlap policy: the backfill then counts only its own runs, and the
    schedule's other runs ignore them. It skips a date that is running when its turn comes. From
    feature level 14 on, it waits for that run instead if `overlap` is `buffer_all`.
    """

    starts: list[Ms] = []
    max_parallel: Count = 0
    newest_first: bool = False
    skip_succeeded: bool = False
    gaps: tuple[Gap, ...] = ()  # recorded first, so that the ledger trims no hole

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.starts) != len(self.nominals):
            raise ValueError(
                "the log command is malformed: a backfill needs one interval start for each "
                "nominal time"
            )


class StopBackfill(Struct, array_like=True, frozen=True, gc=False, tag=20):
    schedule_id: str
    backfill_id: int


class CancelBackfill(StopBackfill, array_like=True, frozen=True, gc=False, tag=264):
    """Stop a backfill, and cancel its active runs."""


class NoteInput(Struct, array_like=True, frozen=True, gc=False, tag=405):
    """Record that the run of a date has waited for some time of another schedule, or of one of its
    steps. See `lineage`. With `waiting_job_id`, that job has only begun to wait."""

    schedule_id: str
    nominal_ms: Ms
    upstream_id: str
    from_ms: Ms
    until_ms: Ms
    step: str = ""
    waiting_job_id: int = 0


class SkipIntervals(Struct, array_like=True, frozen=True, gc=False, tag=406):
    """Accept these intervals as they are, if they need a repair. `gaps` are recorded first.
    `bounds` repeats the intervals with their starts, because a trimmed one is part of a range."""

    schedule_id: str
    nominals: list[Ms]
    gaps: tuple[Gap, ...] = ()
    bounds: tuple[Gap, ...] = ()


class ReplanSchedule(Struct, array_like=True, frozen=True, gc=False, tag=23):
    """Set a schedule's next occurrence again, after its calendar or time zone rules changed."""

    schedule_id: str
    version: Count
    expected_fire_ms: Ms
    next_fire_ms: Ms
    next_nominal_ms: Ms
    reason: str
    missed: list[MissedRange] = []


class SetReleases(Struct, array_like=True, frozen=True, gc=False, tag=24):
    """Record the versions of the libraries with which all fire times were computed."""

    releases: str


class PutCalendar(Struct, array_like=True, frozen=True, gc=False, tag=21):
    """Create or replace a calendar. `days` are local dates as days since 1970-01-01, each with a
    label."""

    name: str
    days: list[Count]
    labels: list[str]
    description: str = ""
    source: str = ""
    expected_version: Count = 0

    def __post_init__(self) -> None:
        check_same_length(self.days, self.labels)
        if len(self.days) > CALENDAR_DAYS_MAX or not is_increasing(self.days):
            raise ValueError(
                "the log command is malformed: the calendar has too many days, or its days are "
                "not in ascending order"
            )


class DeleteCalendar(Struct, array_like=True, frozen=True, gc=False, tag=22):
    name: str
