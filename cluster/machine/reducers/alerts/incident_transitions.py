"""Applies the state transitions of incidents, and creates their notification jobs."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.alerts_and_incidents import store_incident
from cluster.machine.reducers.alerts.views import incident_responses
from cluster.machine.reducers.jobs.create_cancel_expire import create_group
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import (
    AcknowledgeIncident,
    DescribeIncident,
    EscalateIncident,
    MoveIncident,
)
from cluster.machine.stored.alerts.rows import AlertTransition, Incident
from cluster.machine.stored.alerts.tables import JOBS_KEPT, OPEN_MAX, OPEN_SHARE
from cluster.machine.stored.jobs.rows import JobGroup

ABSENT, PENDING, FIRING = "absent", "young", "firing"
LEGAL_TRANSITIONS: dict[str, tuple[AlertTransition, ...]] = {
    ABSENT: ("pending", "firing"),
    PENDING: ("firing", "over"),
    FIRING: ("reminder", "over"),
}


@reduces(MoveIncident)
def move_incident(state: State, command: MoveIncident, effects: Effects) -> Result:
    table, now_ms = state.tables.incidents, max(state.now_ms, 1)  # 0 would mean "never".
    row = table.find(command.alert, command.subject)
    status = ABSENT if row is None else FIRING if row.fired_ms else PENDING
    moves = 0 if row is None else row.moves
    is_known = command.alert in state.tables.alerts.by_name
    if command.moves != moves or command.to not in LEGAL_TRANSITIONS[status] or not is_known:
        return Rejected.STALE_VERSION
    if row is None:
        owner = prefix_owner(command.alert)
        if not table.usage.has_room(state, owner, 1, limit=OPEN_MAX, share=OPEN_SHARE):
            return Rejected.FULL
        row = Incident(state.next_job_id, command.alert, command.subject, "", now_ms)
        state.next_job_id += 1
    elif status == PENDING and command.to == "over":
        table.drop(row)  # It never fired, so nobody was notified.
        return DONE
    if command.to == "over" and state.level >= LEVEL_18:
        row = replace(row, reason=row.text)
    job_ids = row.job_ids
    if command.messages is not None:
        job_ids = (*job_ids, *create_group(state, command.messages, effects))[-JOBS_KEPT:]
    key, notified = command.key or row.key, command.notified or row.notified
    row = replace(
        row, text=command.text, moves=moves + 1, job_ids=job_ids, key=key, notified=notified
    )
    if command.causes is not None:
        row = replace(row, causes=command.causes)
    if command.to == "over":
        row = replace(row, over_ms=now_ms)
    elif command.to != "pending":
        row = replace(row, fired_ms=row.fired_ms or now_ms, notified_ms=now_ms)
    store_incident(state, row)
    return DONE


@reduces(DescribeIncident)
def describe_incident(state: State, command: DescribeIncident, effects: Effects) -> Result:
    if (row := _firing_incident(state, command.incident_id)) is not None:
        causes = row.causes if command.causes is None else command.causes
        store_incident(state, replace(row, text=command.text, causes=causes))
    return DONE


@reduces(AcknowledgeIncident)
def acknowledge_incident(state: State, command: AcknowledgeIncident, effects: Effects) -> Result:
    row, table = _firing_incident(state, command.incident_id), incident_responses(state)
    if row is None or row.alert != command.alert or table.of(row.id).acknowledged_ms:
        return Rejected.STALE_VERSION
    now_ms = max(state.now_ms, 1)
    for incident in state.tables.incidents.announced_with(row):
        table.put(
            replace(table.of(incident.id), acknowledged_ms=now_ms, acknowledged_by=command.by)
        )
    _notify(state, row.id, command.messages, effects)
    return DONE


@reduces(EscalateIncident)
def escalate_incident(state: State, command: EscalateIncident, effects: Effects) -> Result:
    row, table = _firing_incident(state, command.incident_id), incident_responses(state)
    if row is None or table.of(row.id).acknowledged_ms or table.of(row.id).escalated_ms:
        return Rejected.STALE_VERSION
    for incident in state.tables.incidents.announced_with(row):
        table.put(replace(table.of(incident.id), escalated_ms=max(state.now_ms, 1)))
        notified = tuple(dict.fromkeys((*incident.notified, *command.channels)))
        store_incident(state, replace(incident, notified=notified))
    _notify(state, row.id, command.messages, effects)
    return DONE


def _firing_incident(state: State, incident_id: int) -> Incident | None:
    """Return the incident if it has fired and is still open."""
    row = state.tables.incidents.by_id.get(incident_id)
    return row if row is not None and row.fired_ms and not row.over_ms else None


def _notify(state: State, incident_id: int, messages: JobGroup | None, effects: Effects) -> None:
    if messages is not None:
        row = state.tables.incidents.by_id[incident_id]
        job_ids = (*row.job_ids, *create_group(state, messages, effects))[-JOBS_KEPT:]
        store_incident(state, replace(row, job_ids=job_ids))
