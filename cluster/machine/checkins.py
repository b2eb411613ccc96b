"""Check-ins: heartbeat monitoring of work that runs outside the cluster, such as a cron job.

The leader computes when each check-in is next expected. This module stores that time and the last
signal received. Senders retry for a while. If the cluster was down for longer, the missed signal
does not make the check-in late.
"""

from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_13
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    ResourceName,
    named_table_errors,
)
from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.resource_type import SEALED_GROWTH, ResourceType
from cluster.machine.base.schedule_timing_types import Count, Ms, TimingPlan, key_bucket
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

MESSAGE_CHARACTERS_MAX = 1_000
SENDER_RETRY_MS = 600_000  # how long the script from `quorate checkins command` retries
TIMER_PREFIX = "c:"  # prefix of this table's expiry timers

Text = Annotated[str, Meta(max_length=2_000)]
Message = Annotated[str, Meta(max_length=MESSAGE_CHARACTERS_MAX * SEALED_GROWTH)]
CheckinSignal = Literal["start", "success", "failure", "unheard"]
CheckinStatus = Literal["new", "running", "ok", "failed", "late", "overrunning"]
PROBLEM_CONDITIONS: tuple[CheckinStatus, ...] = ("failed", "late", "overrunning")


class Checkin(Struct, array_like=True, frozen=True, gc=False):
    """A monitored external job. `secret` is part of its ping URL and grants nothing else. A signal
    is expected at `due_ms` and is late `grace_ms` after that. A run may take `longest_ms` (0: no
    limit).

    The fields after `changed_ms` come from signals. `heard_ms` is the time of the last signal (0:
    none yet), `began_ms` the start of the oldest unfinished run, and `took_ms` the duration of the
    last run that reported its start. `unheard` means that the cluster was down when the signal was
    due, and that the leader has not yet set the next due time.
    """

    name: ResourceName
    secret: ResourceName
    plan: TimingPlan
    grace_ms: Ms
    longest_ms: Ms = 0
    note: Text = ""
    due_ms: Ms = 0
    version: Count = 0
    changed_ms: Ms = 0
    heard_ms: Ms = 0
    began_ms: Ms = 0
    took_ms: Ms = 0
    failed: bool = False
    message: Message = ""
    unheard: bool = False

    def condition(self, now_ms: int) -> CheckinStatus:
        if self.began_ms and self.longest_ms:  # the next run may be waiting for this one
            is_overrunning = now_ms > self.began_ms + self.longest_ms
            return "overrunning" if is_overrunning else "running"
        if now_ms > self.due_ms + self.grace_ms and not self.unheard:
            return "late"
        if self.began_ms:
            return "running"
        if self.failed:
            return "failed"
        return "ok" if self.heard_ms else "new"


class PutCheckin(Struct, array_like=True, frozen=True, gc=False, tag=130):
    """Create a check-in or replace its settings. Its secret and its received signals are kept."""

    row: Checkin

    @property
    def name(self) -> str:
        return self.row.name


class DeleteCheckin(Delete, array_like=True, frozen=True, gc=False, tag=131):
    pass


class HearCheckin(Struct, array_like=True, frozen=True, gc=False, tag=132):
    """Record a signal and the next due time. The signal `unheard` means that the cluster was
    down."""

    name: ResourceName
    signal: CheckinSignal
    due_ms: Ms
    message: Message = ""


class Checkins(NamedTable[Checkin]):
    """The table of check-ins, by name."""

    section, row, rows_max = "checkins", Checkin, 10_000
    timestamp_fields = ("changed_ms", "heard_ms", "began_ms")

    def set_back(self, shift: ClockCorrection) -> None:
        recorded_ms = {row.name: max(row.changed_ms, row.heard_ms) for row in self.rows()}
        super().set_back(shift)
        for row in [*self.rows()]:
            self.put(replace(row, due_ms=shift.correct_due(row.due_ms, recorded_ms[row.name])))


def checkins(state: State) -> Checkins:
    return state.tables[Checkins]


def _store(state: State, row: Checkin) -> None:
    checkins(state).put(row)
    _arm_timer(state, row)


def _arm_timer(state: State, row: Checkin) -> None:
    """Watch a due time that lies ahead. A timer for a past one would fire late, which looks like an
    outage and excuses a late check-in. That does happen below level 13."""
    if key_bucket(row.due_ms) > state.now_ms or state.level < LEVEL_13:
        state.timers.expire_key(TIMER_PREFIX + row.name, row.due_ms)


def rearm_checkins(state: State) -> None:
    """Recreate the timers after the time was set back."""
    for row in checkins(state).rows():
        _arm_timer(state, row)


def arm_loaded_checkins(state: State) -> None:
    """Create the timers that had not fired when the snapshot was taken. Below level 13, they
    include that of an overdue check-in which the last batch has changed."""
    for row in checkins(state).rows():
        if key_bucket(row.due_ms) > state.now_ms or row.changed_ms == state.now_ms:
            _arm_timer(state, row)


def on_due_timer(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Handle the timer for a check-in's due time. If it fires very late, the cluster was down."""
    row = checkins(state).find(name)
    if row is None or key_bucket(row.due_ms) != due_ms:
        return
    if state.now_ms - row.due_ms > SENDER_RETRY_MS:
        checkins(state).put(replace(row, unheard=True))


@reduces(PutCheckin)
def put_checkin(state: State, command: PutCheckin, effects: Effects) -> Result:
    table, row = checkins(state), command.row
    if not table.has_room(state, row.name):
        return Rejected.FULL
    old = table.find(row.name)
    if old is None:
        _store(state, replace(row, version=state.first_version, changed_ms=state.now_ms))
        return DONE
    is_same_plan = old.plan == row.plan
    new = replace(
        old, plan=row.plan, grace_ms=row.grace_ms, longest_ms=row.longest_ms, note=row.note,
        due_ms=old.due_ms if is_same_plan else row.due_ms, unheard=old.unheard and is_same_plan,
        version=old.version + 1, changed_ms=state.now_ms,
    )  # fmt: skip
    _store(state, new)
    return DONE


@reduces(DeleteCheckin)
def delete_checkin(state: State, command: DeleteCheckin, effects: Effects) -> Result:
    table = checkins(state)
    old = table.find(command.name)
    if old is None:
        return Rejected.UNKNOWN
    if command.expected_version not in (0, old.version):
        return Rejected.STALE_VERSION
    table.drop(command.name)
    state.forget_version(old.version)
    return DONE


@reduces(HearCheckin)
def record_checkin(state: State, command: HearCheckin, effects: Effects) -> Result:
    now_ms = max(state.now_ms, 1)  # 0 means "never"
    row = checkins(state).find(command.name)
    if row is None:
        return Rejected.UNKNOWN
    if command.signal == "unheard":
        if row.unheard:  # no signal has arrived since
            _store(state, replace(row, due_ms=command.due_ms, unheard=False))
        return DONE
    row = replace(row, heard_ms=now_ms, due_ms=command.due_ms, unheard=False)
    if command.signal == "start":
        _store(state, replace(row, began_ms=row.began_ms or now_ms))
        return DONE
    ended = replace(
        row, began_ms=0, took_ms=now_ms - row.began_ms if row.began_ms else 0,
        failed=command.signal == "failure", message=command.message,
    )  # fmt: skip
    _store(state, ended)
    return DONE


CHECKIN_TYPE = ResourceType(
    name="checkin",
    level=LEVEL_10,
    counts_as="definitions",
    tables=(Checkins,),
    commands=(HearCheckin,),
    audited={PutCheckin: "store", DeleteCheckin: "delete"},
    shown=lambda row: {"plan": row.plan, "grace_ms": row.grace_ms, "longest_ms": row.longest_ms},
    of_tenants=("checkin",),
    tenant_prefixed=Checkins,
    sealed={PutCheckin: ("secret",), HearCheckin: ("message",)},
    refusals=named_table_errors("check-in", "unknown_checkin", Checkins),
)
