"""Reducers that advance ids, versions and fencing tokens when a restored cluster starts.

The original cluster, and other restores of the same backup, may have continued past the backup.
Their workers still report, and their clients still hold versions. This cluster must refuse all of
that, so it must not reuse any number that they know.
"""

from __future__ import annotations

from cluster.machine.base.named_resources import NamedRows
from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import DONE, Result
from cluster.machine.commands import BeginLife
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.upgrade_restore_clock_commands import BeginFencedLife, BeginGeneration


@reduces(BeginLife)
def begin_incarnation(state: State, command: BeginLife, effects: Effects) -> Result:
    """Advance the counters once per restore. A repeat by the next leader changes nothing."""
    if state.awaits_life:
        _skip_numbers(state, command)
        state.attempts_from += command.counts
    return DONE


@reduces(BeginFencedLife)
def begin_fenced_incarnation(state: State, command: BeginFencedLife, effects: Effects) -> Result:
    """Advance the counters like `begin_incarnation`. Fencing tokens never decrease, whatever the
    command says."""
    if state.awaits_life:
        _skip_numbers(state, command)
        state.attempts_from = max(state.attempts_from + 1, command.attempts_from)
        lowest = max(state.next_token, state.next_job_id)
        state.tokens_from = state.next_token = max(lowest, command.tokens_from)
    return DONE


@reduces(BeginGeneration)
def begin_generation(state: State, command: BeginGeneration, effects: Effects) -> Result:
    """Advance the counters after a failover. A repeat by the next leader only skips further."""
    state.awaits_life = True
    return begin_fenced_incarnation(state, command, effects)


def _skip_numbers(state: State, command: BeginLife | BeginFencedLife) -> None:
    state.awaits_life = False
    state.next_job_id += command.ids
    state.next_worker_id += command.ids
    state.first_own_id = state.next_job_id
    state.counts_from += command.counts
    state.version_gone += command.counts
    for row in (*state.tables.schedules.values(), *state.tables.calendars.values()):
        row.version += command.counts
    for table in state.tables.standalone.values():
        if isinstance(table, NamedRows):
            table.skip_versions(command.counts)
