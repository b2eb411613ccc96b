"""The tables of alert rules and of incidents, the periods in which a rule's condition holds.

The leader evaluates the rules. Its decisions are stored here, so that the next leader continues
from them and nobody is notified twice. Running a job never reads these tables.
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
from cluster.machine.base.tenant_quotas import Usage, full_text, prefix_owner
from cluster.machine.jobs.storage.groups import JobGroup
from cluster.machine.results import DONE, Rejected, Result
from cluster.plan import Count, Ms

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

OPEN_MAX = 1_000  # open incidents
OPEN_SHARE = 150  # open incidents that each tenant can have beyond that limit
OVER_MAX = 1_000  # closed incidents that are kept
JOBS_KEPT = 100  # ids of notification jobs kept per incident

Text = Annotated[str, Meta(max_length=2_200)]
Key = Annotated[str, Meta(max_length=40)]
Move = Literal["pending", "firing", "reminder", "over"]


class Alert(Struct, array_like=True, frozen=True, gc=False):
    """An alert rule. The leader evaluates the measure `watch` against `limit`.

    `scope` and `subject` select a queue, task or schedule. The subject `*` watches each one
    separately.
    """

    name: Name
    watch: Name
    limit: float
    scope: Annotated[str, Meta(max_length=20)] = ""
    subject: Annotated[str, Meta(max_length=300)] = ""
    window_ms: Ms = 0
    for_ms: Ms = 0  # how long the condition must hold before the alert fires
    quiet_ms: Ms = 0  # how long the condition must be absent before the incident closes
    notify: tuple[Name, ...] = ()
    note: Text = ""
    changed_ms: Ms = 0
    succeeded_ms: Ms = 0  # the last recorded success, for alerts on a missing success


class Incident(Struct, array_like=True, frozen=True, gc=False):
    """A period in which an alert's condition holds for one subject.

    `fired_ms` is 0 while the incident is pending, and `over_ms` is 0 while it is open. `moves`
    counts its state transitions. `told` lists the channels that were notified.

    `key` identifies the incident to external systems, which may serve several clusters. Incidents
    that were reported together share a key. If `key` is empty, as it is below feature level HOLDS,
    the id is used instead.
    """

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
    """Change the state of an incident and create its notification jobs, in one log entry.

    The command is rejected unless the incident is in the state that the leader has seen. `key` and
    `told`, if given, replace the fields of the incident.
    """

    alert: Name
    subject: Annotated[str, Meta(max_length=300)]
    to: Move
    moves: Count  # the expected number of earlier transitions; 0 for a new incident
    text: Text = ""
    messages: JobGroup | None = None
    key: Key = ""
    told: tuple[Name, ...] = ()


class NoteSuccess(Struct, array_like=True, frozen=True, gc=False, tag=103):
    """Note when a task last succeeded, so that a cluster that was down still knows it."""

    alert: Name
    at_ms: Ms


class Alerts(NamedRows[Alert]):
    """The table of alert rules, by name."""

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
        """Return the open incident of this alert and subject, or None."""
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
        still_open = {(row.alert, row.subject): row.id for row in self.rows() if not row.over_ms}
        assert still_open == self.open, "the index of open incidents is wrong"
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
    """Delete a tenant's alerts, and remove its channels from all other alerts."""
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
    reducers=("alerts.incident_transitions",),
    of_tenants=("alert",),
    forget=_forget,
    refusals={Rejected.FULL: ("conflict", full_text("alerts", Alerts.rows_max, Alerts.rows_share))},
)
