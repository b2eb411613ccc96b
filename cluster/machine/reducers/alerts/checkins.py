"""Check-ins: heartbeat monitoring of work that runs outside the cluster, such as a cron job.

The leader computes when each check-in is next expected. This module stores that time and the last
signal received. Senders retry for a while. If the cluster was down for longer, the missed signal
does not make the check-in late.
"""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import DeleteCheckin, HearCheckin, PutCheckin
from cluster.machine.stored.alerts.rows import Checkin
from cluster.machine.stored.alerts.tables import TIMER_PREFIX, Checkins

SENDER_RETRY_MS = 600_000  # how long the script from `quorate checkins command` retries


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
        old,
        plan=row.plan,
        grace_ms=row.grace_ms,
        longest_ms=row.longest_ms,
        note=row.note,
        due_ms=old.due_ms if is_same_plan else row.due_ms,
        unheard=old.unheard and is_same_plan,
        version=old.version + 1,
        changed_ms=state.now_ms,
    )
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
        row,
        began_ms=0,
        took_ms=now_ms - row.began_ms if row.began_ms else 0,
        failed=command.signal == "failure",
        message=command.message,
    )
    _store(state, ended)
    return DONE
