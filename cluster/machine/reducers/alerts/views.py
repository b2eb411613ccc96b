"""Read-only queries about alerts, channels and check-ins."""

from cluster.machine.state import State
from cluster.machine.stored.alerts.tables import Alerts, Escalations, IncidentResponses, Incidents


def alerts(state: State) -> Alerts:
    return state.tables.alerts


def incidents(state: State) -> Incidents:
    return state.tables.incidents


def escalations(state: State) -> Escalations:
    return state.tables[Escalations]


def incident_responses(state: State) -> IncidentResponses:
    return state.tables[IncidentResponses]
