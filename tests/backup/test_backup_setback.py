"""Tests point-in-time replay for a cluster whose time ran ahead and was then set back."""

from pathlib import Path

import pytest

from cluster.backup.log_archive import LogArchiveWriter, ReplayTarget, replay
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, JobGroup, SetTimeBack, SubmitJobs, encode_batch
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec

JOB = SubmitJobs([JobGroup(JobSpec("task"), [b"x"])])
RIGHT = [Batch(3, 1_000, [JOB]), Batch(3, 2_000, [JOB])]
WRONG = [Batch(3, 900_000, [JOB]), Batch(3, 901_000, [SetTimeBack(4_000, 0)])]
# The last batch comes from a leader whose clock is slightly behind.
AGAIN = [Batch(3, now_ms, [JOB], 1) for now_ms in (5_000, 6_000, 8_000, 7_900)]


@pytest.mark.parametrize(("at_ms", "last"), [(1_500, 1), (3_000, 2), (5_500, 5), (7_950, 6)])
def test_a_moment_after_time_was_set_back_is_reached(at_ms: int, last: int, tmp_path: Path) -> None:
    state, log = State(), LogArchiveWriter(tmp_path)
    for index, batch in enumerate([*RIGHT, *WRONG, *AGAIN], 1):
        apply(state, batch)
        log.append([(index, state.digest, encode_batch(batch))])
    log.close()
    steps = [step.position for step in replay(State(), 0, ReplayTarget(tmp_path, at_ms=at_ms))]
    assert steps[-1] == last
