"""The tables of alert rules and of incidents, the periods in which a rule's condition holds.

The leader evaluates the rules. Its decisions are stored here, so that the next leader continues
from them and nobody is notified twice. Running a job never reads these tables.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_9,
    LEVEL_12,
    LEVEL_14,
    LEVEL_15,
    LEVEL_18,
)
from cluster.machine.base.named_resources import NamedTable, ResourceName
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType, all_but_name
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner, table_full_message
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.jobs.storage.submit_commands import JobGroup

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

OPEN_MAX = 1_000  # open incidents
OPEN_SHARE = 150  # open incidents that each tenant can have beyond that limit
OVER_MAX = 1_000  # closed incidents that are kept
JOBS_KEPT = 100  # ids of notification jobs kept per incident

Text = Annotated[str, Meta(max_length=2_200)]
Key = Annotated[str, Meta(max_length=40)]
AlertTransition = Literal["pending", "firing", "reminder", "over"]


class Alert(Struct, array_like=True, frozen=True, gc=False):
    """An alert rule. The leader evaluates the measure `watch` against `limit`.

    `scope` and `subject` select a queue, task or schedule. The subject `*` watches each one
    separately.
    """

    name: ResourceName
    watch: ResourceName
    limit: float
    scope: Annotated[str, Meta(max_length=20)] = ""
    subject: Annotated[str, Meta(max_length=300)] = ""
    window_ms: Ms = 0
    for_ms: Ms = 0  # how long the condition must hold before the alert fires
    quiet_ms: Ms = 0  # how long the condition must be absent before the incident closes
    notify: tuple[ResourceName, ...] = ()
    note: Text = ""
    changed_ms: Ms = 0
    succeeded_ms: Ms = 0  # the last recorded success, for alerts on a missing success


class Cause(Struct, array_like=True, frozen=True, gc=False):
    """One reason why an alert's condition holds: a named thing, such as a check-in, or a range of
    numbers, such as the days of late dates."""

    name: str
    start: int = 0
    end: int = 0


class Incident(Struct, array_like=True, frozen=True, gc=False):
    """A period in which an alert's condition holds for one subject.

    `fired_ms` is 0 while the incident is pending, and `over_ms` is 0 while it is open. `moves`
    counts its state transitions. `notified` lists the channels that were notified.

    `key` identifies the incident to external systems, which may serve several clusters. Incidents
    that were reported together share a key. If `key` is empty, as it is below feature level 9,
    the id is used instead.

    `causes` is what an acknowledgement covers. It is None below feature level 15.
    """

    id: int
    alert: ResourceName
    subject: str
    text: str
    began_ms: Ms
    fired_ms: Ms = 0
    notified_ms: Ms = 0
    over_ms: Ms = 0
    moves: Count = 0
    job_ids: tuple[int, ...] = ()
    key: Key = ""
    notified: tuple[ResourceName, ...] = ()
    causes: tuple[Cause, ...] | None = None
    reason: str = ""  # The last text before the resolution. It is empty below feature level 18.


class Escalation(Struct, array_like=True, frozen=True, gc=False):
    """The channels that are notified if nobody acknowledges an incident of the alert `name` within
    `after_ms` of its firing."""

    name: ResourceName
    after_ms: Ms
    notify: tuple[ResourceName, ...]


class IncidentResponse(Struct, array_like=True, frozen=True, gc=False):
    """When the incident `id` was acknowledged and when it was escalated. 0 means that it was
    not."""

    id: int
    acknowledged_ms: Ms = 0
    acknowledged_by: str = ""
    escalated_ms: Ms = 0


class SetAlert(Struct, array_like=True, frozen=True, gc=False, tag=100):
    """Create or change an alert. Without `alert`, the alert of this name is deleted, and its
    incidents end."""

    name: ResourceName
    alert: Alert | None = None


class SetEscalatingAlert(Struct, array_like=True, frozen=True, gc=False, tag=280):
    """Create or change an alert that escalates. A later `SetAlert` removes the escalation."""

    name: ResourceName
    alert: Alert
    after_ms: Ms
    escalate_to: tuple[ResourceName, ...]


class AcknowledgeIncident(Struct, array_like=True, frozen=True, gc=False, tag=281):
    """Record that somebody is working on a firing incident, and on the incidents that were
    announced in the same message. The first acknowledgement wins."""

    alert: ResourceName
    incident_id: int
    by: Text
    messages: JobGroup | None = None


class EscalateIncident(Struct, array_like=True, frozen=True, gc=False, tag=282):
    """Escalate a firing incident, and the incidents that were announced in the same message.

    The command is rejected if the incident was already acknowledged or escalated, so no leader can
    create the `messages` a second time. `channels` are added to each incident's `notified`.
    """

    incident_id: int
    channels: tuple[ResourceName, ...]
    messages: JobGroup | None = None


class MoveIncident(Struct, array_like=True, frozen=True, gc=False, tag=102):
    """Change the state of an incident and create its notification jobs, in one log entry.

    The command is rejected unless the incident is in the state that the leader has seen. `key`,
    `notified` and `causes`, if given, replace the fields of the incident.
    """

    alert: ResourceName
    subject: Annotated[str, Meta(max_length=300)]
    to: AlertTransition
    moves: Count  # the expected number of earlier transitions; 0 for a new incident
    text: Text = ""
    messages: JobGroup | None = None
    key: Key = ""
    notified: tuple[ResourceName, ...] = ()
    causes: tuple[Cause, ...] | None = None


class DescribeIncident(Struct, array_like=True, frozen=True, gc=False, tag=407):
    """Replace the text of an open incident whose cause has changed. Nobody is notified."""

    incident_id: int
    text: Text
    causes: tuple[Cause, ...] | None = None


class NoteSuccess(Struct, array_like=True, frozen=True, gc=False, tag=103):
    """Note when a task last succeeded, so that a cluster that was down still knows it."""

    alert: ResourceName
    at_ms: Ms


class Alerts(NamedTable[Alert]):
    """The table of alert rules, by name."""

    section = "alerts"
    row = Alert
    rows_max, rows_share = 1_000, 50
    timestamp_fields = ("changed_ms", "succeeded_ms")


class Escalations(KeyedTable[str, Escalation]):
    """The escalations by alert name. A row lives only as long as its alert."""

    section = "alert_escalations"
    row = Escalation

    def find(self, name: str) -> Escalation | None:
        return self._rows.get(name)

    def put(self, row: Escalation) -> None:
        self._rows[row.name] = row

    def discard(self, name: str) -> None:
        self._rows.pop(name, None)


class IncidentResponses(KeyedTable[int, IncidentResponse]):
    """Acknowledgements and escalations by incident id. A row lives only as long as its incident."""

    section = "incident_responses"
    row = IncidentResponse
    timestamp_fields = ("acknowledged_ms", "escalated_ms")

    def of(self, incident_id: int) -> IncidentResponse:
        """Return the incident's row, or an empty row if nothing has happened yet."""
        return self._rows.get(incident_id) or IncidentResponse(incident_id)

    def put(self, row: IncidentResponse) -> None:
        self._rows[row.id] = row

    def discard(self, incident_id: int) -> None:
        self._rows.pop(incident_id, None)


class Incidents(KeyedTable[int, Incident]):
    """Open incidents and the last closed ones, in the order in which they began."""

    section = "incidents"
    row = Incident
    timestamp_fields = ("began_ms", "fired_ms", "notified_ms", "over_ms")

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows
        self.open: dict[tuple[str, str], int] = {}
        self.usage = TenantUsage()  # of open incidents

    def find(self, alert: str, subject: str) -> Incident | None:
        """Return the open incident of this alert and subject, or None."""
        incident_id = self.open.get((alert, subject))
        return None if incident_id is None else self.by_id[incident_id]

    def announced_with(self, row: Incident) -> list[Incident]:
        """Return the open incidents that were announced in the same message as this one."""
        rows = map(self.by_id.__getitem__, self.open.values())
        return [each for each in rows if each.key == row.key] if row.key else [row]

    def put(self, row: Incident) -> None:
        self.store(row)

    def store(self, row: Incident) -> int | None:
        """Insert or replace a row. Return the id of the closed incident that it evicts, if any."""
        self.by_id[row.id] = row
        was_open = (row.alert, row.subject) in self.open
        self.usage.add(prefix_owner(row.alert), (not row.over_ms) - was_open)
        if not row.over_ms:
            self.open[row.alert, row.subject] = row.id
            return None
        self.open.pop((row.alert, row.subject), None)
        if len(self.by_id) - len(self.open) <= OVER_MAX:
            return None
        return self.by_id.pop(next(each.id for each in self.by_id.values() if each.over_ms)).id

    def drop(self, row: Incident) -> None:
        del self.by_id[row.id], self.open[row.alert, row.subject]
        self.usage.add(prefix_owner(row.alert), -1)

    def forget_closed(self, prefix: str) -> list[int]:
        """Drop the closed incidents of the alerts whose names have this prefix, and return their
        ids."""
        ids = [row.id for row in self.rows() if row.over_ms and row.alert.startswith(prefix)]
        for incident_id in ids:
            del self.by_id[incident_id]
        return ids

    def check(self) -> None:
        still_open = {(row.alert, row.subject): row.id for row in self.rows() if not row.over_ms}
        assert still_open == self.open, "the index of open incidents is wrong"
        assert len(self.by_id) - len(self.open) <= OVER_MAX, "too many incidents are remembered"


def store_incident(state: State, row: Incident) -> None:
    """Store an incident, and drop the response to any closed incident that it evicts."""
    if (evicted := state.tables.incidents.store(row)) is not None:
        incident_responses(state).discard(evicted)


@reduces(SetAlert)
def set_alert(state: State, command: SetAlert, effects: Effects) -> Result:
    table, name = state.tables.alerts, command.name
    if command.alert is not None:
        if not table.has_room(state, name):
            return Rejected.FULL
        table.put(replace(command.alert, name=name, changed_ms=state.now_ms))
        escalations(state).discard(name)
        return DONE
    if table.find(name) is not None:
        table.drop(name)
        escalations(state).discard(name)
    incidents = state.tables.incidents
    for row in [each for each in incidents.rows() if each.alert == name and not each.over_ms]:
        if row.fired_ms:
            store_incident(state, replace(row, over_ms=max(state.now_ms, 1), moves=row.moves + 1))
        else:
            incidents.drop(row)
    return DONE


@reduces(SetEscalatingAlert)
def set_escalating_alert(state: State, command: SetEscalatingAlert, effects: Effects) -> Result:
    result = set_alert(state, SetAlert(command.name, command.alert), effects)
    if not isinstance(result, Rejected):
        escalations(state).put(Escalation(command.name, command.after_ms, command.escalate_to))
    return result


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


def escalations(state: State) -> Escalations:
    return state.tables[Escalations]


def incident_responses(state: State) -> IncidentResponses:
    return state.tables[IncidentResponses]


ALERT_TYPE = ResourceType(
    name="alert",
    level=LEVEL_6,
    later={
        LEVEL_9: ("MoveIncident.key", "MoveIncident.notified"),
        LEVEL_12: (
            Escalations,
            IncidentResponses,
            SetEscalatingAlert,
            AcknowledgeIncident,
            EscalateIncident,
        ),
        LEVEL_14: (DescribeIncident,),
        LEVEL_15: ("Incident.causes", "MoveIncident.causes", "DescribeIncident.causes"),
        LEVEL_18: ("Incident.reason",),
    },
    counts_as="definitions",
    tables=(Alerts, Incidents, Escalations, IncidentResponses),
    commands=(MoveIncident, DescribeIncident, NoteSuccess, EscalateIncident),
    audited={SetAlert: "change", SetEscalatingAlert: "change", AcknowledgeIncident: "acknowledge"},
    of_tenants=("alert",),
    refusals={
        Rejected.FULL: (
            "conflict",
            table_full_message("alerts", Alerts.rows_max, Alerts.rows_share),
        )
    },
)


@audit_view(ALERT_TYPE)
def _describe_alert(
    state: State, command: SetAlert | SetEscalatingAlert | AcknowledgeIncident
) -> tuple[str, Any]:
    if isinstance(command, AcknowledgeIncident):
        is_acknowledged = bool(incident_responses(state).of(command.incident_id).acknowledged_ms)
        details = {"incident": str(command.incident_id), "acknowledged": is_acknowledged}
        return f"alert {command.alert}", details
    row, escalation = alerts(state).find(command.name), escalations(state).find(command.name)
    escalation_fields: dict[str, Any] = {}
    if escalation is not None:
        escalation_fields = {
            "escalate_after_ms": escalation.after_ms,
            "escalate_to": escalation.notify,
        }
    return f"alert {command.name}", None if row is None else all_but_name(row) | escalation_fields


@tenant_deletion(ALERT_TYPE)
def _delete_alert_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's alerts, and remove its channels from all other alerts."""
    prefix = f"{tenant}."
    for row in [*state.tables.alerts.rows()]:
        other_channels = tuple(name for name in row.notify if not name.startswith(prefix))
        escalation = escalations(state).find(row.name)
        if row.name.startswith(prefix):
            set_alert(state, SetAlert(row.name), effects)
        elif other_channels != row.notify:
            set_alert(state, SetAlert(row.name, replace(row, notify=other_channels)), effects)
        if escalation is not None and not row.name.startswith(prefix):
            remaining_channels = tuple(
                name for name in escalation.notify if not name.startswith(prefix)
            )
            escalations(state).discard(row.name)
            if remaining_channels:
                escalations(state).put(replace(escalation, notify=remaining_channels))
        yield
    if state.level >= LEVEL_12:
        for incident_id in state.tables.incidents.forget_closed(prefix):
            incident_responses(state).discard(incident_id)
