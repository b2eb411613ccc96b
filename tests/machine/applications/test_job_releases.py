"""Tests which code release a job requires, over the course of its attempts."""

import pytest

from cluster.machine import commands as c
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Leave, Save
from cluster.machine.stored.durable.rows import Record, Wait
from cluster.machine.stored.jobs.commands import ExpireOfRelease, KeyJobs
from cluster.machine.stored.jobs.requirements import release_of, with_release
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from tests.machine_driver import apply_batch

KEY = JobKey("customer", "a")


class Cluster:
    """Three jobs that run at the only worker of release 4f2c."""

    def __init__(self) -> None:
        self.state, self.now_ms = State(), 1_000
        self.state.level = HIGHEST_LEVEL
        worker = WorkerSpec("host", 9, ("*",), ("t",), {RELEASE_LABEL: "4f2c"})
        wants = with_release(None, "4f2c")
        self.tell(
            c.RegisterWorker(worker),
            c.SubmitJobs([c.JobGroup(JobSpec("t"), [b"1"] * 3)]),
            KeyJobs([KeySet((), wants), KeySet((KEY,), wants)], [1, 2, 1]),
            c.AssignJobs(1, [1, 2, 3]),
        )

    def tell(self, *commands: c.Command) -> list[object]:
        self.now_ms += 1
        return apply_batch(self.state, *commands, now_ms=self.now_ms).results

    def releases(self) -> list[str]:
        return [release_of(self.state.tables.job_keys.wants(job_id)) for job_id in (1, 2, 3)]


@pytest.mark.parametrize("leaves", [True, False])
def test_a_function_with_steps_resumes_on_any_release(leaves: bool) -> None:
    """A function may wait for weeks, and each deployment may replace its worker."""
    cluster = Cluster()
    cluster.tell(AdvanceFunctions(1, [Save(2, 1, 1, Record(b'"a"', 0, b"1"))]))
    if leaves:
        wait = Wait(1, b'"b"', 9_000)
        cluster.tell(AdvanceFunctions(1, [Await(2, 1, 2, wait), Leave(2, 1, 3, 0, 9_000)]))
        assert cluster.state.tables.functions.is_suspended(2, 1)
        cluster.tell(c.ReleaseJobs(1, [1, 3], [1, 1]))
    else:
        cluster.tell(c.RemoveWorker(1, True, "gone"))
    assert cluster.releases() == ["4f2c", "", "4f2c"]
    assert cluster.state.tables.job_keys.of(2) == (KEY,)


def test_only_jobs_that_still_wait_for_the_release_expire() -> None:
    cluster = Cluster()
    cluster.tell(c.ReleaseJobs(1, [1, 2], [1, 1]))
    (other,) = cluster.tell(ExpireOfRelease("3a1b", [1], "nobody came"))
    (result,) = cluster.tell(ExpireOfRelease("4f2c", [1, 3, 9], "nobody came"))
    refused = int(Rejected.NOT_READY)
    assert (other, result) == (PerJobCodes([refused]), PerJobCodes([0, refused, refused]))
    assert cluster.state.tables.dead[1].error_message == "nobody came"
    cluster.tell(c.RetryJobs([1]))
    assert cluster.releases()[0] == "4f2c"
    cluster.tell(ExpireOfRelease("4f2c", [1], "nobody came"), c.RetryJobs([1], release=""))
    assert cluster.releases()[0] == ""
