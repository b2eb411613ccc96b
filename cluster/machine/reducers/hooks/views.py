"""Read-only queries about events, event rules and incoming webhooks."""

from cluster.machine.state import State
from cluster.machine.stored.hooks.tables import Hooks, Rules


def event_rule_table(state: State) -> Rules:
    return state.tables[Rules]


def hooks(state: State) -> Hooks:
    return state.tables[Hooks]
