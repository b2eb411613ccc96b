"""The reducer of `SetTimeBack`, the only command that moves replicated time backwards."""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.commands import SetTimeBack
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.time.state_timestamp_correction import set_back


@reduces(SetTimeBack)
def set_time_back(state: State, command: SetTimeBack, effects: Effects) -> Result:
    if command.setbacks != state.setbacks or not 0 < command.to_ms < state.now_ms:
        return Rejected.CONFLICT
    set_back(state, command.to_ms)
    return DONE
