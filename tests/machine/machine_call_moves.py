"""Generates random commands in which durable functions call other jobs."""

from machine_values import Move, later, spec_of
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine import feature_level_support
from cluster.machine.base.feature_levels import LEVEL_18, LEVEL_19
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Call
from cluster.machine.stored.durable.rows import Function, Wait
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, JobKey, KeySet, LinkedGroup, Needs


def calling(state: State, m: Move) -> c.Command | None:
    """A running job calls one or two others, some of which have keys, locks, or an undo."""
    if state.level < feature_level_support.LEVEL_10:
        return c.RaiseLevel(feature_level_support.HIGHEST_LEVEL)
    running = [job for job in state.tables.jobs.values() if job.state == lifecycle.RUNNING]
    if not running:
        return None
    job = running[m.a % len(running)]
    row = state.tables.functions.find(job.id) or Function(job.id)
    said = row.move_number if row.attempt == job.attempt else 0
    needs = (None, Needs(("a",)), Needs((), KeySet((JobKey("k", "v"),))))[m.a % 3]
    undo = Callback(spec_of(m.d), queue_timeout_ms=(0, 900)[m.c % 2], needs=needs)
    calls = []
    for number in range(said + 1, said + 2 + m.b % 2):
        group = LinkedGroup(
            spec_of(m.c), [b"1"], later(state, m.d) if m.a % 4 == 0 else 0,
            unique_keys=["abc"[m.d % 3]] if m.b % 3 == 0 else None, on_conflict=m.c % 6,
            unique_ttl_ms=(0, 900)[m.a % 2], locks=("a",) * (m.c % 5 == 0),
        )  # fmt: skip
        keys = KeySet((JobKey("k", "v"),)) if m.d % 4 == 0 else None
        wait = Wait(job.attempt * 100 + number, b'"c%d"' % number)
        call = Call(job.id, job.attempt, number, wait, [group], keys, undo if m.b % 4 else None)
        call = replace(call, stops_for_locks=state.level >= LEVEL_19 and m.d % 2 == 0)
        streams = state.level >= LEVEL_18 and m.c % 2
        calls.append(replace(call, streams_after=0) if streams else call)
    return AdvanceFunctions(0, [*calls])
