"""Chooses and applies the next ids, versions, attempt numbers and fencing tokens of a restored
cluster, so that it reuses none that the old cluster has issued.

The old cluster went on after the backup, and the same backup may have been restored before. The new
cluster knows nothing of either, so its first leader decides:

* Ids and versions only have to differ from theirs. They skip an amount that follows from the random
  name of this incarnation.
* Fencing tokens have to be larger than theirs, and only the clock orders restores that know nothing
  of each other. Lock tokens start at the time in microseconds, which stays below 2**53, the limit
  of JavaScript's integers. Attempt numbers start at the seconds since 2026, which stay below 2**31,
  the limit of the worker protocol.

If the clock is behind the backup's own numbers, or is implausible, tokens skip ahead of those
numbers instead. They are then larger than the old cluster's, but perhaps not than an earlier
restore's.
"""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.commands import BeginLife, Command
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.nodes.commands import IDS_SKIPPED_MAX, BeginFencedLife, BeginGeneration
from quorate.wire.parsing.size_limits import ATTEMPTS_SKIPPED_MIN, COUNT_MAX

SKIP_FACTOR_MAX = 100_000
ID_SKIP_UNIT = 1_000_000
COUNT_SKIP_UNIT = ATTEMPTS_SKIPPED_MIN

ATTEMPTS_EPOCH_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z
CLOCK_MAX_MS = 3_660_681_600_000  # 2086-01-01; a later time would use up the attempt numbers
ATTEMPTS_FROM_MAX = COUNT_MAX - (1 << 24)  # leaves room for the attempts themselves
TOKEN_MAX = 1 << 52  # the most that an operator may ask for, which leaves as many below 2**53

# What a failover skips at least. The old primary may go on for long, if only the network is cut.
FAILOVER_IDS, FAILOVER_VERSIONS = 10**10, 10**6
FAILOVER_ATTEMPTS, FAILOVER_TOKENS = 100, 10**6
SKIPS_PER_RANK = 4  # A leader that fails at the wrong time makes the next one skip again.


def mark_restored(state: State) -> None:
    """Mark a state as restored, so that its first leader starts a new incarnation."""
    state.awaits_incarnation = True


def initial_commands(state: State, incarnation: str, clock_ms: int) -> list[Command]:
    """Return the commands that a new leader proposes first. `incarnation` is the incarnation's name
    in hex. `clock_ms` is the leader's own clock, because replicated time may have run ahead and
    would then be the same in every restore of a backup."""
    if not state.awaits_incarnation:
        return []
    skip_factor = int(incarnation, 16) % SKIP_FACTOR_MAX + 1
    ids_skipped, counts_skipped = skip_factor * ID_SKIP_UNIT, skip_factor * COUNT_SKIP_UNIT
    clock_ms = clock_ms if 0 < clock_ms < CLOCK_MAX_MS else 0
    attempts = _attempts_from(state, clock_ms, counts_skipped)
    tokens = _tokens_from(state, clock_ms, ids_skipped)
    return [BeginFencedLife(ids_skipped, counts_skipped, attempts, tokens)]


def failover_command(state: State, clock_ms: int, rank: int = 0) -> Command:
    """Return the command that advances ids, versions and fencing tokens after a failover to a
    standby region, past those that the old region may have issued without replicating them. Regions
    that fail over side by side differ in `rank`, so that they do not issue the same job ids."""
    skips = min(1 + SKIPS_PER_RANK * rank, IDS_SKIPPED_MAX // FAILOVER_IDS)
    clock_ms = clock_ms if 0 < clock_ms < CLOCK_MAX_MS else 0
    attempts = _attempts_from(state, clock_ms, FAILOVER_VERSIONS)
    attempts = min(max(attempts, state.attempts_from + FAILOVER_ATTEMPTS), ATTEMPTS_FROM_MAX)
    tokens = max(_tokens_from(state, clock_ms, FAILOVER_IDS), state.next_token + FAILOVER_TOKENS)
    return BeginGeneration(skips * FAILOVER_IDS, skips * FAILOVER_VERSIONS, attempts, tokens)


def _attempts_from(state: State, clock_ms: int, random_skip: int) -> int:
    seconds = (clock_ms - ATTEMPTS_EPOCH_MS) // 1000
    if seconds > max(state.attempts_from, ATTEMPTS_SKIPPED_MIN):
        return seconds
    # The backup may be ahead of a correct clock. A later restore must then still skip further.
    skip = ATTEMPTS_SKIPPED_MIN + seconds // 60 if seconds > 0 else random_skip
    return min(state.attempts_from + skip, ATTEMPTS_FROM_MAX)


def _tokens_from(state: State, clock_ms: int, random_skip: int) -> int:
    issued = max(state.next_token, state.next_job_id)
    if clock_ms * 1000 > issued:
        return clock_ms * 1000
    elapsed_ms = clock_ms - ATTEMPTS_EPOCH_MS
    return min(issued + (elapsed_ms if elapsed_ms > 0 else random_skip), 2 * TOKEN_MAX)


# -- advance ids and tokens ------------------------------------------------------------------------
# Reducers that advance ids, versions and fencing tokens when a restored cluster starts.
#
# The original cluster, and other restores of the same backup, may have continued past the backup.
# Their workers still report, and their clients still hold versions. This cluster must refuse all of
# that, so it must not reuse any number that they know.


@reduces(BeginLife)
def begin_incarnation(state: State, command: BeginLife, effects: Effects) -> Result:
    """Advance the counters once per restore. A repeat by the next leader changes nothing."""
    if state.awaits_incarnation:
        _skip_numbers(state, command)
        state.attempts_from += command.counts
    return DONE


@reduces(BeginFencedLife)
def begin_fenced_incarnation(state: State, command: BeginFencedLife, effects: Effects) -> Result:
    """Advance the counters like `begin_incarnation`. Fencing tokens never decrease, whatever the
    command says."""
    if state.awaits_incarnation:
        _skip_numbers(state, command)
        state.attempts_from = max(state.attempts_from + 1, command.attempts_from)
        lowest = max(state.next_token, state.next_job_id)
        state.tokens_from = state.next_token = max(lowest, command.tokens_from)
    return DONE


@reduces(BeginGeneration)
def begin_generation(state: State, command: BeginGeneration, effects: Effects) -> Result:
    """Advance the counters after a failover. A repeat by the next leader only skips further."""
    state.awaits_incarnation = True
    return begin_fenced_incarnation(state, command, effects)


def _skip_numbers(state: State, command: BeginLife | BeginFencedLife) -> None:
    state.awaits_incarnation = False
    state.next_job_id += command.ids
    state.next_worker_id += command.ids
    state.first_id_after_restore = state.next_job_id
    state.versions_from += command.counts
    state.max_deleted_version += command.counts
    for row in (*state.tables.schedules.values(), *state.tables.calendars.values()):
        row.version += command.counts
    for table in state.tables.standalone.values():
        if isinstance(table, NamedTable):
            table.skip_versions(command.counts)
