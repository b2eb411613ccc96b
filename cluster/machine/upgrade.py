"""The feature level: it is raised when all members know the next one, and never goes back."""

from __future__ import annotations

from cluster.machine.base.registry import reduces
from cluster.machine.commands import RaiseLevel
from cluster.machine.durable import retention
from cluster.machine.effects import Effects
from cluster.machine.levels import CORRECTIONS, HOLDS, ISOLATION, LINES, REPAIRS, SHARING
from cluster.machine.results import DONE, Result
from cluster.machine.state import State
from cluster.machine.workflows.keys import give_keys
from cluster.machine.workflows.waiting import bound_pause


@reduces(RaiseLevel)
def raise_level(state: State, command: RaiseLevel, effects: Effects) -> Result:
    """Whether this release knows the level is not for the machine to say: all members must book the
    same. One that does not know it stops before it applies anything more."""
    if state.level < REPAIRS <= command.level:
        state.leaps = ((0, state.now_ms),)  # nobody wrote down what was before
        state.tables.order_idle_queues()  # nor this
    if state.level < SHARING <= command.level:
        for row in state.tables.schedules.values():  # definitions may have gone back behind it
            row.last_nominal_ms = min(row.last_nominal_ms, row.accounted_ms)
    if state.level < CORRECTIONS <= command.level:
        state.tables.job_keys.count_anew(state.tables)  # corrected costs left wrong numbers
        for flow in state.tables.workflows.by_id.values():
            flow.unjudged = True  # older releases restored members without it
    if state.level < LINES <= command.level:
        state.lanes_changed = [row.job_id for row in state.tables.turns.rows()]
    was, state.level = state.level, max(state.level, command.level)
    if was < HOLDS <= state.level:
        for flow in state.tables.workflows.by_id.values():
            bound_pause(state, flow)  # no timer ended pauses before
        give_keys(state)
    if was < ISOLATION <= state.level:
        retention.take_over(state)
    return DONE
