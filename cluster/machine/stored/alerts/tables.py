"""The tables of alert rules, incidents, channels and check-ins.

The leader evaluates the rules. Its decisions are stored here, so that the next leader continues
from them and nobody is notified twice. Running a job never reads these tables.
"""

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.alerts.rows import (
    Alert,
    Channel,
    Checkin,
    CheckinStatus,
    Escalation,
    Incident,
    IncidentResponse,
)

OPEN_MAX = 1_000  # open incidents
OPEN_SHARE = 150  # open incidents that each tenant can have beyond that limit
OVER_MAX = 1_000  # closed incidents that are kept
JOBS_KEPT = 100  # ids of notification jobs kept per incident

TIMER_PREFIX = "c:"  # prefix of this table's expiry timers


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


PROBLEM_CONDITIONS: tuple[CheckinStatus, ...] = ("failed", "late", "overrunning")


class Checkins(NamedTable[Checkin]):
    """The table of check-ins, by name."""

    section, row, rows_max = "checkins", Checkin, 10_000
    timestamp_fields = ("changed_ms", "heard_ms", "began_ms")

    def set_back(self, shift: ClockCorrection) -> None:
        recorded_ms = {row.name: max(row.changed_ms, row.heard_ms) for row in self.rows()}
        super().set_back(shift)
        for row in [*self.rows()]:
            self.put(replace(row, due_ms=shift.correct_due(row.due_ms, recorded_ms[row.name])))


class Channels(NamedTable[Channel]):
    """The table of notification channels, by name."""

    section = "channels"
    row = Channel
    rows_max, rows_share = 1_000, 50
    timestamp_fields = ("changed_ms", "tried_ms", "broken_ms")
