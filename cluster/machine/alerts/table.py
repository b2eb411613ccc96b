"""Alerts: what shall not be, and whom to tell of it. An incident is the time for which it is so.

The leader measures and decides; what it has decided is here, so the next leader goes on from there
and nobody is told twice. Nothing here is asked when a job runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.levels import HOLDS, ISOLATION, SHARING
from cluster.machine.base.named import Name, NamedRows
from cluster.machine.base.noun import Noun
from cluster.machine.base.registry import Rows, reduces
from cluster.machine.base.shares import Usage, full_text, prefix_owner
from cluster.machine.jobs.storage.groups import JobGroup
from cluster.machine.results import DONE, Rejected, Result
from cluster.plan import Count, Ms

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

OPEN_MAX = 1_000  # incidents at a time
OPEN_SHARE = 150  # open incidents that each tenant can have beyond that limit
OVER_MAX = 1_000  # incidents that are remembered
JOBS_KEPT = 100  # of an incident, which tell of it

Text = Annotated[str, Meta(max_length=2_200)]
Key = Annotated[str, Meta(max_length=40)]
Move = Literal["pending", "firing", "reminder", "over"]


class Alert(Struct, array_like=True, frozen=True, gc=False):
    """`scope` and `subject`: of which queue, task or schedule; `*` for each by itself. What is
    watched and when it has reached its limit is the leader's to know."""

    name: Name
    watch: Name
    limit: float
    scope: Annotated[str, Meta(max_length=20)] = ""
    subject: Annotated[str, Meta(max_length=300)] = ""
    window_ms: Ms = 0
    for_ms: Ms = 0  # so long it is to last before somebody is told
    quiet_ms: Ms = 0  # so long it is to be away before it is over
    notify: tuple[Name, ...] = ()
    note: Text = ""
    changed_ms: Ms = 0
    succeeded_ms: Ms = 0  # when that which must not stay away was last there, as far as was noted


class Incident(Struct, array_like=True, frozen=True, gc=False):
    """`fired_ms` 0: it is too young to be told. `over_ms` 0: it goes on. `moves` only grows.
    `key` names it to others, who may hear of incidents of several clusters, and is the same for
    those that were told together; "": its id does, as below HOLDS. `told` are the channels that
    have heard of it."""

    id: int
    alert: Name
    subject: str
    text: str
    began_ms: Ms
    fired_ms: Ms = 0
    told_ms: Ms = 0
    over_ms: Ms = 0
    moves: Count = 0
    job_ids: tuple[int, ...] = ()
    key: Key = ""
    told: tuple[Name, ...] = ()


class SetAlert(Struct, array_like=True, frozen=True, gc=False, tag=100):
    """Create or change an alert. Without `alert`, the alert of this name is deleted, and its
    incidents end."""

    name: Name
    alert: Alert | None = None


class MoveIncident(Struct, array_like=True, frozen=True, gc=False, tag=102):
    """Change the state of an incident and create the jobs that tell of it, in one entry. Refused
    unless the incident is in the state that the leader has seen. `key` names it from now on, `told`
    are all channels that have heard of it then."""

    alert: Name
    subject: Annotated[str, Meta(max_length=300)]
    to: Move
    moves: Count  # that it has made before; 0: there is none yet
    text: Text = ""
    messages: JobGroup | None = None
    key: Key = ""
    told: tuple[Name, ...] = ()


class NoteSuccess(Struct, array_like=True, frozen=True, gc=False, tag=103):
    """Note when a task last succeeded, so that a cluster that was down still knows it."""

    alert: Name
    at_ms: Ms


class Alerts(NamedRows[Alert]):
    """The table."""

    section = "alerts"
    row = Alert
    rows_max, rows_share = 1_000, 50
    moments = ("changed_ms", "succeeded_ms")


class Incidents(Rows[int, Incident]):
    """Open incidents and the last closed ones, in the order in which they began."""

    section = "incidents"
    row = Incident
    moments = ("began_ms", "fired_ms", "told_ms", "over_ms")

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows
        self.open: dict[tuple[str, str], int] = {}
        self.usage = Usage()  # of open incidents

    def find(self, alert: str, subject: str) -> Incident | None:
        """The one that goes on."""
        incident_id = self.open.get((alert, subject))
        return None if incident_id is None else self.by_id[incident_id]

    def put(self, row: Incident) -> None:
        self.by_id[row.id] = row
        was_open = (row.alert, row.subject) in self.open
        self.usage.add(prefix_owner(row.alert), (not row.over_ms) - was_open)
        if not row.over_ms:
            self.open[row.alert, row.subject] = row.id
            return
        self.open.pop((row.alert, row.subject), None)
        if len(self.by_id) - len(self.open) > OVER_MAX:
            del self.by_id[next(each.id for each in self.by_id.values() if each.over_ms)]

    def drop(self, row: Incident) -> None:
        del self.by_id[row.id], self.open[row.alert, row.subject]
        self.usage.add(prefix_owner(row.alert), -1)

    def forget_closed(self, prefix: str) -> None:
        """Drop the closed incidents of the alerts whose names have this prefix."""
        for row in [row for row in self.rows() if row.over_ms and row.alert.startswith(prefix)]:
            del self.by_id[row.id]

    def check(self) -> None:
        going_on = {(row.alert, row.subject): row.id for row in self.rows() if not row.over_ms}
        assert going_on == self.open, "incidents that go on are not those that are known"
        assert len(self.by_id) - len(self.open) <= OVER_MAX, "too many incidents are remembered"


@reduces(SetAlert)
def set_alert(state: State, command: SetAlert, effects: Effects) -> Result:
    table, name = state.tables.alerts, command.name
    if command.alert is not None:
        if not table.has_room(state, name):
            return Rejected.FULL
        table.put(replace(command.alert, name=name, changed_ms=state.now_ms))
        return DONE
    if table.find(name) is not None:
        table.drop(name)
    incidents = state.tables.incidents
    for row in [each for each in incidents.rows() if each.alert == name and not each.over_ms]:
        if row.fired_ms:
            incidents.put(replace(row, over_ms=max(state.now_ms, 1), moves=row.moves + 1))
        else:
            incidents.drop(row)
    return DONE


@reduces(NoteSuccess)
def note_success(state: State, command: NoteSuccess, effects: Effects) -> Result:
    table = state.tables.alerts
    row = table.find(command.alert)
    if row is not None and command.at_ms > row.succeeded_ms:
        table.put(replace(row, succeeded_ms=min(command.at_ms, state.now_ms)))
    return DONE


# -- views ---------------------------------------------------------------------------------------


def alerts(state: State) -> Alerts:
    return state.tables.alerts


def incidents(state: State) -> Incidents:
    return state.tables.incidents


def _forget(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Its alerts go, and others no longer tell its channels."""
    prefix = f"{tenant}."
    for row in [*state.tables.alerts.rows()]:
        others = tuple(name for name in row.notify if not name.startswith(prefix))
        if row.name.startswith(prefix):
            set_alert(state, SetAlert(row.name), effects)
        elif others != row.notify:
            set_alert(state, SetAlert(row.name, replace(row, notify=others)), effects)
        yield
    if state.level >= ISOLATION:
        state.tables.incidents.forget_closed(prefix)


NOUN = Noun(
    name="alert",
    level=SHARING,
    later={HOLDS: ("MoveIncident.key", "MoveIncident.told")},
    tables=(Alerts, Incidents),
    commands=(MoveIncident, NoteSuccess),
    audited={SetAlert: "change"},
    reducers=("alerts.incidents",),
    of_tenants=("alert",),
    forget=_forget,
    refusals={Rejected.FULL: ("conflict", full_text("alerts", Alerts.rows_max, Alerts.rows_share))},
)
