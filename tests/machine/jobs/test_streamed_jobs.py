"""The bounded record of streaming attempts never calls a streaming attempt silent."""

import pytest

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import NoteStreaming
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.tables import streamed_jobs
from cluster.machine.stored.jobs.tables.streamed_jobs import StreamedJobs
from tests.machine_driver import tell


def test_evictions_spare_live_jobs_and_outlast_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streamed_jobs, "JOBS_MAX", 2)
    monkeypatch.setattr(streamed_jobs, "ATTEMPTS_MAX", 2)
    state = State()
    tell(state, c.RaiseLevel(LEVEL_15), c.SubmitJobs([c.JobGroup(JobSpec("chat"), [b"1"])]))
    tell(state, *(NoteStreaming(1, attempt) for attempt in (1, 3, 5)))
    tell(state, NoteStreaming(2, 1), NoteStreaming(4, 1))
    table = snapshot.load([b"".join(snapshot.dump(state))]).tables[StreamedJobs]

    def is_gap(job_id: int, attempt: int) -> bool:
        return table.may_have_streamed(job_id, range(attempt, attempt + 1), is_old=True)

    assert [row.job_id for row in table.rows()] == [1, 4]
    assert [job_id for job_id in range(1, 6) if is_gap(job_id, 1)] == [1, 2, 4]
    assert [attempt for attempt in range(3, 7) if is_gap(1, attempt)] == [3, 5]
