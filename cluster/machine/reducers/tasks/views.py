"""Read-only queries about the declarations of tasks."""

from cluster.machine.state import State
from cluster.machine.stored.tasks.tables import Declarations


def declarations(state: State) -> Declarations:
    return state.tables[Declarations]
