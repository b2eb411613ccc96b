"""Stores alert rules and their incidents."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.views import escalations, incident_responses
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import NoteSuccess, SetAlert, SetEscalatingAlert
from cluster.machine.stored.alerts.rows import Escalation, Incident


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
