"""What can be done to schedules; see `commands` for the rules of all commands."""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.base.columns import is_increasing
from cluster.machine.jobs.links.requests import Callback, Needs
from cluster.machine.model import JobChanges, JobSpec, Overlap
from cluster.plan import Count, Id, Missed, Ms, Plan

BACKFILL_NOMINALS_MAX = 10_000


class PutSchedule(Struct, array_like=True, frozen=True, gc=False, tag=9):
    """Create a schedule, or with `replace` set its definition. Empty id: the machine names it.

    Without a `plan`, as the first release wrote it, the plan is that cron line or interval."""

    schedule_id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: Ms
    next_fire_ms: Ms
    replace: bool = False
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0
    plan: Plan | None = None
    overlap: Overlap = "allow_all"
    max_executions: Count = 0  # 0: no bound
    next_nominal_ms: Ms = 0  # 0: the fire time
    paused: bool = False
    note: str = ""  # of the pause
    expected_version: Count = 0  # 0: whatever it is
    reason: str = ""


class PutLinkedSchedule(PutSchedule, array_like=True, frozen=True, gc=False, tag=120):
    """The same, with the jobs that follow the end of each of its runs, and what a run needs."""

    on_success: Callback | None = None
    on_failure: Callback | None = None
    needs: Needs | None = None


class Omissions(Struct, array_like=True, frozen=True, gc=False):
    """Says which job options of a schedule follow the declaration of its task: all except `given`,
    which has paths such as `queue` and `on_success/queue`. `tenant` and `queues` are those of the
    key that stored the schedule. `has_defaults`: some options may come from a declaration."""

    given: tuple[str, ...] = ()
    tenant: str = ""
    queues: tuple[str, ...] = ()
    has_defaults: bool = False


class PutOpenSchedule(PutLinkedSchedule, array_like=True, frozen=True, gc=False, tag=251):
    """Stores a schedule whose request left options open. `expected_omissions` is compared like
    `expected_version`, because `NoteOmissions` does not change the version."""

    omissions: Omissions = Omissions()
    expected_omissions: Omissions | None = None


class NoteOmissions(Struct, array_like=True, frozen=True, gc=False, tag=252):
    """Records a request that gives other options than the last one, with the same result."""

    schedule_id: str
    expected_version: Count
    omissions: Omissions


class PauseSchedule(Struct, array_like=True, frozen=True, gc=False, tag=10):
    schedule_id: str
    note: str = ""
    expected_version: Count = 0  # 0: any


class ResumeSchedule(Struct, array_like=True, frozen=True, gc=False, tag=11):
    """`missed` are the occurrences of the pause."""

    schedule_id: str
    next_fire_ms: Ms
    next_nominal_ms: Ms = 0
    missed: list[Missed] = []
    expected_version: Count = 0  # 0: any


class FireSchedule(Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Launch what is due, once: refused unless `expected_fire_ms` is still the next one and
    the next occurrence comes after it (`next_fire_ms` 0: never again, `ended` says why).

    `launches` are on time and offered at once (None: the expected one), `late` ones wait in the
    backlog, `missed` ones are only written down. All are nominal times."""

    schedule_id: str
    expected_fire_ms: Ms
    next_fire_ms: Ms
    skipped: Count = 0  # the first release: occurrences older than the catch-up window
    next_nominal_ms: Ms = 0
    launches: list[Ms] | None = None
    late: list[Ms] = []
    missed: list[Missed] = []
    version: Count = 0  # of the definition that was evaluated; 0: any
    ended: str = ""


class TriggerSchedule(Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Run now, apart from the plan, perhaps with another payload or queue."""

    schedule_id: str
    changes: JobChanges = JobChanges()
    overlap: Overlap = "allow_all"
    expected_version: Count = 0  # 0: any


class DeleteSchedule(Struct, array_like=True, frozen=True, gc=False, tag=14):
    schedule_id: str
    expected_version: Count = 0  # 0: any
    undo_id: Id = 0


class StartBackfill(Struct, array_like=True, frozen=True, gc=False, tag=19):
    """Run occurrences of the past, under an overlap policy of their own. Without a rate the next
    one starts as there is room for it; with `per_minute` one is offered at each tick."""

    schedule_id: str
    nominals: list[Ms]
    overlap: Overlap
    per_minute: Count = 0
    note: str = ""

    def __post_init__(self) -> None:
        if not 0 < len(self.nominals) <= BACKFILL_NOMINALS_MAX:
            raise ValueError(f"{len(self.nominals)} nominal times are none or too many")
        if not is_increasing(self.nominals):
            raise ValueError("nominal times must increase")


class StopBackfill(Struct, array_like=True, frozen=True, gc=False, tag=20):
    schedule_id: str
    backfill_id: int


class ReplanSchedule(Struct, array_like=True, frozen=True, gc=False, tag=23):
    """Plan a schedule anew: its definition names other instants since its calendar or the rules of
    its zone changed."""

    schedule_id: str
    version: Count
    expected_fire_ms: Ms
    next_fire_ms: Ms
    next_nominal_ms: Ms
    reason: str
    missed: list[Missed] = []


class SetReleases(Struct, array_like=True, frozen=True, gc=False, tag=24):
    """Note the releases of libraries that all plans were computed with."""

    releases: str
