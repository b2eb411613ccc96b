"""Read-only queries about durable functions."""

from cluster.machine.state import State
from cluster.machine.stored.durable.tables.questions import Questions


def questions(state: State) -> Questions:
    return state.tables[Questions]
