"""Stores the controls of a queue or task. `control_changes` applies their consequences for jobs."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.rows import Control
from cluster.machine.stored.queues.tables import CONTROLS_MAX, CONTROLS_SHARE


def set_control(state: State, command: SetControl, effects: Effects) -> Result:
    table = state.tables.controls
    old = table.find(command.kind, command.name)
    if old.is_default and not table.usage.has_room(
        state, old.owner, 1, limit=CONTROLS_MAX, share=CONTROLS_SHARE
    ):
        return Rejected.FULL
    paused_ms, note = old.paused_ms, old.note
    if command.paused is not None:
        paused_ms = (paused_ms or state.now_ms) if command.paused else 0
        note = note if command.paused else ""
    note = note if command.note is None else command.note
    jobs_max = old.jobs_max if command.jobs_max is None else command.jobs_max
    windows = old.windows if command.windows is None else command.windows
    timezone = (command.timezone or old.timezone or "UTC") if windows else ""
    row = Control(
        kind=command.kind,
        name=command.name,
        paused_ms=paused_ms,
        note=note,
        jobs_max=jobs_max,
        windows=windows,
        timezone=timezone,
    )
    table.put(row)
    effects.controls_changed.append(row)
    return DONE
