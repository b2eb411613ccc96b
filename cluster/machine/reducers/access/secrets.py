"""Stores and binds secrets, which jobs refer to by name instead of carrying them in payloads."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.access.commands import BindSecret, SetSecret
from cluster.machine.stored.access.rows import Binding, Secret
from cluster.machine.stored.access.tables import SecretBindings, Secrets


@reduces(SetSecret)
def set_secret(state: State, command: SetSecret, effects: Effects) -> Result:
    table = state.tables[Secrets]
    if not command.box:
        if table.find(command.name) is None:
            return Rejected.UNKNOWN_SECRET
        table.drop(command.name)
        _unbind(state, command.name)
        return DONE
    if not table.has_room(state, command.name):
        return Rejected.FULL
    table.put(Secret(command.name, command.box, state.now_ms))
    return DONE


@reduces(BindSecret)
def bind_secret(state: State, command: BindSecret, effects: Effects) -> Result:
    if command.box:
        result = set_secret(state, SetSecret(command.name, command.box), effects)
        if isinstance(result, Rejected):
            return result
    elif state.tables[Secrets].find(command.name) is None:
        return Rejected.UNKNOWN_SECRET
    if command.tasks is None:
        _unbind(state, command.name)
    else:
        state.tables[SecretBindings].put(Binding(command.name, command.tasks))
    return DONE


def _unbind(state: State, name: str) -> None:
    if tasks_bound_to(state, name) is not None:
        state.tables[SecretBindings].drop(name)


def tasks_bound_to(state: State, name: str) -> tuple[str, ...] | None:
    """Return the tasks to which the secret is bound, or None if every task may use it."""
    binding = state.tables[SecretBindings].find(name)
    return None if binding is None else binding.tasks
