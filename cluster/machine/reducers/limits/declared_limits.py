"""Makes the limits that applications declare take effect when they change."""

from cluster.machine.effects import Effects
from cluster.machine.state import State


def follow_declared_limits(state: State, effects: Effects) -> None:
    """Make changed limits take effect. Runs after the command that may have changed them."""
    before = state.tables.limits.in_code
    if state.tables.declared_limits.rebuild():
        state.tables.declared_limits.drop_obsolete_state()
        effects.limits_changed += (*before.values(), *state.tables.limits.in_code.values())
