"""Tests that a group with mixed priorities creates the same jobs as one group for each priority."""

import msgspec
import pytest

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import MixedGroup, SubmitJobs, SubmitMixed
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec

NOW_MS = 1_000
PRIORITIES = bytes((5, 1, 5, 5, 9, 1, 5))
PAYLOADS = [b"%d" % n for n in range(len(PRIORITIES))]


def group(run_at_ms: int = 0, expires_at_ms: int = 0, deadline_ms: int = 0) -> MixedGroup:
    times = (run_at_ms, expires_at_ms, deadline_ms)
    return MixedGroup(JobSpec("t"), PAYLOADS, *times, priorities=PRIORITIES)


def after(command: c.Command) -> tuple[State, ReadyQueues]:
    state, ready = State(), ReadyQueues()
    state.level = HIGHEST_LEVEL
    (result,), effects = apply(state, c.Batch(1, NOW_MS, [command]))
    assert result == Submitted(1, len(PAYLOADS))
    invariants.check_invariants(state)
    ready.feed(effects)
    return state, ready


@pytest.mark.parametrize("times", [(), (2_000,), (0, 3_000, 4_000)])
def test_a_mixed_group_matches_groups_of_one_priority(times: tuple[int, ...]) -> None:
    mixed, ready = after(SubmitMixed([group(*times)]))
    apart, others = after(SubmitJobs(list(group(*times).by_priority())))
    for state in (mixed, apart):
        rows = state.tables.jobs.values()
        assert [(row.id, row.payload) for row in rows] == list(enumerate(PAYLOADS, 1))
        assert bytes(row.spec_row.spec.priority for row in rows) == PRIORITIES
    for queues in (ready, others):
        levels = [(lane, priority) for lane in queues.lanes() for priority, _ in lane.levels]
        taken = [job for lane, priority in levels for job in lane.take(priority, None, 9)]
        assert [job.id for job in taken] == ([] if times == (2_000,) else [2, 6, 1, 3, 4, 7, 5])


@pytest.mark.parametrize("priorities", [b"\1", bytes(7), b"\1\2\3\4\5\6\x0b"])
def test_a_group_with_invalid_priorities_is_unreadable(priorities: bytes) -> None:
    fields = [["t"], PAYLOADS, 0, 0, 0, None, 0, 0, priorities]
    entry = msgspec.msgpack.encode([1, NOW_MS, [[61, [fields]]]])
    (command,) = c.decode_batch(entry).commands
    assert isinstance(command, c.Unreadable)
