"""The audit views of alerts, channels and check-ins, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.resource_type import all_but_name
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.alerts_and_incidents import set_alert
from cluster.machine.reducers.alerts.views import alerts, escalations, incident_responses
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import AcknowledgeIncident, SetAlert, SetEscalatingAlert
from cluster.machine.stored.alerts.resource_type import ALERT_TYPE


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
