"""A nightly pipeline of 20 steps runs through clock changes, outages and failovers.

The API stores the schedule. The test then drives the state machine with the leader's own decisions,
because a year of real heartbeats would take too long.
"""

from datetime import date, datetime, time, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.schedules.scheduler import decide_launches, fire_command
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.stored.workers.rows import WorkerSpec

ZONE = ZoneInfo("Europe/Berlin")
HOUR_MS = 3_600_000
LOADS = [{"id": f"load{n}", "name": "t", "after": ["extract"]} for n in range(18)]
STEPS = [
    {"id": "extract", "name": "t"},
    *LOADS,
    {"id": "report", "name": "t", "after": [step["id"] for step in LOADS]},
]
SPRING, AUTUMN = date(2027, 3, 28), date(2027, 10, 31)


def occurrence(day):
    """02:30 does not exist in spring, and comes twice in autumn."""
    local = datetime.combine(day, time(3) if day == SPRING else time(2, 30), ZONE)
    return local.isoformat()


class Cluster:
    """A state machine with one worker, whose leader may fail between any two entries."""

    def __init__(self, state, failure_rate):
        self.state, self.rng, self.failure_rate = state, Random(52), failure_rate
        self.now_ms, self.epoch, self.failovers = state.now_ms, state.epoch, 0
        spec = WorkerSpec("w", 100, ("default",), ("t",))
        self.worker_id = self.commit(c.RegisterWorker(spec)).worker_id
        self.completed = []  # the step and the logical time of each completed job

    def commit(self, *commands):
        if self.rng.random() < self.failure_rate:
            self.state = snapshot.load(snapshot.dump(self.state))
            self.epoch, self.failovers = self.epoch + 1, self.failovers + 1
        batch = c.decode_batch(c.encode_batch(c.Batch(self.epoch, self.now_ms, [*commands])))
        results, _ = apply(self.state, batch)
        return results[-1] if results else None

    def launch(self, last_ms):
        """Launches what is due next, sometimes after an outage of more than two days."""
        late_ms = 55 * HOUR_MS if self.rng.random() < 0.1 else 0
        due_ms = self.state.tables.schedules["x"].next_fire_ms
        self.now_ms = max(self.now_ms, min(due_ms + late_ms, last_ms))
        row = self.state.tables.schedules["x"]
        command = fire_command(
            row, run_to_end(decide_launches(self.state, row, self.now_ms, 1_000)), ""
        )
        self.commit(command)
        assert self.commit(command) is Rejected.STALE_FIRE  # as a new leader might repeat it

    def work(self):
        """Runs jobs until none is left. Some attempts fail, and are retried."""
        while ids := [*self.state.tables.jobs]:
            self.now_ms += 1_000
            self.commit(c.AssignJobs(self.worker_id, ids))
            jobs = [self.state.tables.jobs[job_id] for job_id in ids]
            steps = [job.spec_row.spec.tags[-1].partition("/")[2] for job in jobs]
            good, bad = [], []
            for step, job in zip(steps, AssignedJobs(jobs).rows(), strict=True):
                if job.attempt == 1 and self.rng.random() < 0.02:
                    bad.append(c.JobFailure(job.job_id, job.attempt, "E", "no", self.now_ms + 1))
                else:
                    good.append(job)
                    self.completed.append((step, job.logical))
            attempts = [job.attempt for job in good]
            self.commit(
                c.FailJobs(self.worker_id, bad),
                c.CompleteJobs(self.worker_id, [job.job_id for job in good], attempts),
            )


@pytest.mark.parametrize(
    ("first", "count", "failure_rate"),
    [
        (SPRING - timedelta(3), 7, 0.2),
        (AUTUMN - timedelta(3), 7, 0.2),
        pytest.param(date(2027, 1, 1), 365, 0.02, marks=pytest.mark.nightly),
    ],
)
async def test_each_day_runs_once_with_the_right_interval(api, first, count, failure_rate):
    days = [first + timedelta(n) for n in range(count)]
    definition = {
        "schedule": "30 2 * * *", "timezone": "Europe/Berlin", "start_at": occurrence(first),
        "catchup": "all", "overlap": "buffer_all", "workflow": {"name": "etl", "steps": STEPS},
    }  # fmt: skip
    assert (await api("PUT", "/v1/schedules/x", definition)).status == 201
    cluster = Cluster(snapshot.load(api.node.raft.snapshot()), failure_rate)
    last_ms = round(datetime.fromisoformat(occurrence(days[-1])).timestamp() * 1000)
    while cluster.state.tables.schedules["x"].next_nominal_ms <= last_ms:
        cluster.launch(last_ms)
        cluster.work()
    invariants.check_invariants(cluster.state)
    assert cluster.failovers

    ran = [(step, logical.texts()) for step, logical in cluster.completed]
    assert sorted(
        (t["run_date"], step, t["interval_start"], t["nominal_at"]) for step, t in ran
    ) == [
        (day.isoformat(), step, occurrence(day - timedelta(1)), occurrence(day))
        for day in days
        for step in sorted(each["id"] for each in STEPS)
    ]

    for workflow in [*cluster.state.tables.workflows.rows()]:  # as if they had been evicted
        cluster.state.tables.workflows.forget(workflow)
    api.node.raft.state = cluster.state
    listed = (await api.get("/v1/schedules/x/dates?limit=1000"))["items"]
    assert [(each["date"], each["status"], each["runs"]) for each in reversed(listed)] == [
        (day.isoformat(), "completed", 1) for day in days
    ]
