"""Tests the metrics that only the leader counts and exports."""

from itertools import pairwise
from pathlib import Path

import pytest

from cluster.actors import leader_metrics
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.leader_metrics import LeaderMetrics
from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.projections.metrics import Metrics
from cluster.vitals.budgets import Budgets
from tests.machine_driver import apply_batch


class Node:
    """A state with its ready queues and metrics."""

    def __init__(self, folder: Path, *, leads: bool = True) -> None:
        self.state, self.ready, self.now_ms, self.leads = State(), ReadyQueues(), 1_000, leads
        self.leading = LeaderMetrics(
            lambda: self.leads,
            lambda: self.state,
            self.ready,
            lambda: self.now_ms,
            Budgets(folder=folder).free_bytes,
        )
        self.metrics = Metrics(lambda: self.state, dict)
        self.metrics.add_source(self.leading.take)
        self.tell(c.RegisterWorker(WorkerSpec("w", 9, ("*",), ("mail", "sms"))))

    def tell(self, *commands: c.Command) -> None:
        _, effects = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        self.ready.feed(effects)
        self.leading.feed(effects)

    def lines(self, metric: str) -> list[str]:
        text = self.metrics.render().decode()
        return [line for line in text.splitlines() if line.startswith(metric)]

    def endings(self) -> list[str]:
        return [line for line in self.lines("quorate_jobs_ended_total") if line[-4:] != " 0.0"]


def submit(name: str, queue: str = "default", count: int = 1) -> c.SubmitJobs:
    return c.SubmitJobs([c.JobGroup(JobSpec(name, queue), [b"{}"] * count)])


def test_a_job_is_counted_by_the_node_that_leads_when_it_ends(tmp_path: Path) -> None:
    old, new = Node(tmp_path), Node(tmp_path, leads=False)
    first = (submit("mail", count=3), c.AssignJobs(1, [1, 2]), c.CompleteJobs(1, [1], [1]))
    second = (c.FailJobs(1, [c.JobFailure(2, 1, "E", "m", 0)]), c.CancelJobs([3]))
    for node in (old, new):
        node.tell(*first)
    old.leads, new.leads = False, True
    for node in (old, new):
        node.tell(*second)
    name = 'quorate_jobs_ended_total{name="mail",outcome="%s",queue="default"} 1.0'
    assert old.endings() == [name % "completed"]
    assert new.endings() == [name % "failed", name % "cancelled"]


@pytest.mark.parametrize("leads", [True, False])
def test_counters_exist_before_their_first_event(tmp_path: Path, leads: bool) -> None:
    node = Node(tmp_path, leads=leads)
    node.tell(submit("report", "nightly"))
    assert {
        'quorate_jobs_ended_total{name="report",outcome="failed",queue="nightly"} 0.0',
        'quorate_jobs_ended_total{name="sms",outcome="failed",queue="default"} 0.0',
        'quorate_reads_total{level="stale"} 0.0',
        'schedule_missed_total{reason="overlap"} 0.0',
    } <= {*node.lines("")}


def test_zeros_stay_within_the_limit_and_displace_no_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_metrics, "TASKS_MAX", 2)
    node = Node(tmp_path)
    assert len(node.lines("quorate_jobs_ended_total")) == 3 * len(leader_metrics.OUTCOMES)
    node.tell(submit("a"), submit("b"), c.CancelJobs([1, 2]))
    assert len(node.lines("quorate_jobs_ended_total")) == 3 * len(leader_metrics.OUTCOMES)
    assert [line.split('"')[1] for line in node.endings()] == ["a", "b"]


def test_durations_have_buckets_up_to_a_day_beside_the_released_ones(tmp_path: Path) -> None:
    bounds = [float(line.split('"')[1]) for line in Node(tmp_path).lines("job_duration_seconds_b")]
    assert {0.001, 0.25, 2.5, 10, 60, 600, 86_400} <= {*bounds}
    assert all(upper <= 1.5 * lower for lower, upper in pairwise(bounds) if 10 <= lower < 180)


def test_series_beyond_the_cardinality_limit_are_counted_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_metrics, "TASKS_MAX", 1)
    node = Node(tmp_path)
    node.tell(submit("mail"), submit("mail", "a"), submit("mail", "b"), c.CancelJobs([1, 2, 3]))
    assert node.endings() == [
        'quorate_jobs_ended_total{name="",outcome="cancelled",queue=""} 2.0',
        'quorate_jobs_ended_total{name="mail",outcome="cancelled",queue="default"} 1.0',
    ]


def test_the_leader_tells_how_long_the_oldest_ready_job_waits(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.tell(submit("mail", count=100), submit("sms", "slow"))
    node.now_ms = 5_000
    node.tell(submit("sms"), c.AssignJobs(1, [101]))
    assert node.lines("quorate_oldest") == ['quorate_oldest_ready_seconds{queue="default"} 4.0']
    node.leads = False
    assert node.lines("quorate_oldest") == []
    assert len(node.lines("quorate_disk_free_bytes")) == 1


def test_the_last_success_of_a_schedule_is_zero_if_it_has_only_failed(tmp_path: Path) -> None:
    node = Node(tmp_path)
    for name in ("good", "bad", "new"):
        node.tell(c.PutSchedule(name, JobSpec("mail"), b"", "", 60_000, 100_000))
    node.tell(c.TriggerSchedule("good"), c.TriggerSchedule("bad"), c.AssignJobs(1, [1, 2]))
    node.now_ms = 7_000
    failure = c.JobFailure(2, 1, "E", "m", 0)
    node.tell(c.CompleteJobs(1, [1], [1]), c.FailJobs(1, [failure]))
    name = "quorate_schedule_last_success_timestamp_seconds"
    assert node.lines(name) == [f'{name}{{schedule="bad"}} 0.0', f'{name}{{schedule="good"}} 7.0']
    name = "quorate_schedule_created_timestamp_seconds"
    assert node.lines(name) == [f'{name}{{schedule="bad"}} 1.0']


def test_a_paused_schedule_keeps_its_last_success_and_is_marked(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.tell(c.PutSchedule("daily", JobSpec("mail"), b"", "", 60_000, 100_000))
    node.tell(c.TriggerSchedule("daily"), c.AssignJobs(1, [1]), c.CompleteJobs(1, [1], [1]))
    name = "quorate_schedule_stopped"
    assert node.lines(name) == []
    node.tell(c.PauseSchedule("daily"))
    assert node.lines(name) == [f'{name}{{schedule="daily"}} 1.0']
    assert len(node.lines("quorate_schedule_last_success_timestamp_seconds")) == 1


def test_no_number_of_failures_hides_the_last_success(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.state.level = HIGHEST_LEVEL
    node.tell(c.PutSchedule("hourly", JobSpec("mail"), b"", "", 60_000, 100_000))
    for number in range(1, 40):
        node.now_ms += 1_000
        node.tell(c.TriggerSchedule("hourly"), c.AssignJobs(1, [number]))
        failure = c.JobFailure(number, 1, "E", "m", 0)
        is_good = number in (1, 3)
        end = c.CompleteJobs(1, [number], [1]) if is_good else c.FailJobs(1, [failure])
        node.tell(end)
    name = "quorate_schedule_last_success_timestamp_seconds"
    assert node.lines(name) == [f'{name}{{schedule="hourly"}} 4.0']
