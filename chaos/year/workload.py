"""A year's workload: jobs with every kind of outcome, and a steady stream of new names."""

import random
from collections import Counter
from itertools import islice

from chaos.ready_rows import ready_rows
from chaos.year.node import FastNode
from cluster.history.record_types import HistoryQuery
from cluster.machine.commands import (
    AssignJobs,
    Command,
    CompleteJobs,
    FailJobs,
    FireSchedule,
    JobFailure,
    JobGroup,
    PurgeDead,
    PutSchedule,
    RegisterWorker,
    SubmitJobs,
)
from cluster.machine.effects import Effects
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
RUN_MS = 40
RETRY_MS = 60_000
EXPIRES_MS = 2 * HOUR_MS
PAUSE_MS_MIN = 2 * RUN_MS
DEAD_MAX = 20  # Stands in for `dead_letters_max`.
CUSTOMERS = 12_000  # each with a queue of its own
EVERY = 50  # The history is queried once per this many jobs.
SCHEDULES = ("mornings and evenings", "nights and noons")
RUNS_A_DAY = 4  # of each schedule

# The task names, each of which has a fixed outcome, and their weights.
FATES = {
    "send": 80,
    "later": 8,  # starts days after it was submitted
    "shaky": 6,  # fails once
    "broken": 3,  # fails permanently
    "ignored": 1,  # expires, because no worker takes it
    "tried-once": 2,  # fails, and expires before its retry starts
}


class Workload:
    """Generates the load one `day` at a time. The seed determines it completely."""

    def __init__(self, node: FastNode, jobs_per_day: int, seed: int) -> None:
        self._node = node
        self._rng = random.Random(seed)
        self._jobs_per_day = jobs_per_day
        self._customer = 0
        self._ready: list[int] = []
        self._due: list[tuple[str, int]] = []
        self.submitted = 0
        self.ended: Counter[str] = Counter()  # by name and error
        spec = WorkerSpec("w", 1_000, ("*",), tuple(FATES))
        self._book(RegisterWorker(spec))
        every_ms = DAY_MS // RUNS_A_DAY
        first_ms = node.wall.now_ms() + every_ms
        for name in SCHEDULES:
            self._book(PutSchedule(name, JobSpec("send"), b"{}", "", every_ms, first_ms))

    def day(self) -> None:
        """Submit the day's jobs singly within an hour, then let the schedules run."""
        pause_ms = max(HOUR_MS // self._jobs_per_day, PAUSE_MS_MIN)
        for _ in range(self._jobs_per_day):
            self._pass(pause_ms - RUN_MS + self._rng.randrange(-9, 10))
            self._submit()
            self._work()
            if self.submitted % EVERY == 0:
                self._look_around()
        for _ in range(RUNS_A_DAY):
            self._pass((DAY_MS - HOUR_MS) // RUNS_A_DAY)
        self._node.tidy()

    def _pass(self, duration_ms: int) -> None:
        self._node.wall.advance(duration_ms)
        self._book()  # timers fire with any entry
        self._work()

    def _submit(self) -> None:
        rng, now_ms = self._rng, self._node.wall.now_ms()
        (name,) = rng.choices(list(FATES), list(FATES.values()))
        self.submitted += 1
        self._customer = (self._customer + 1) % CUSTOMERS
        queue = f"customer-{self._customer}" if rng.random() < 0.5 else "default"
        spec = JobSpec(name, queue, max_retries=1, tags=(f"tag-{self.submitted % 7}",))
        run_at_ms = now_ms + rng.randrange(3 * DAY_MS) if name == "later" else 0
        expires_ms = now_ms + EXPIRES_MS if name in ("ignored", "tried-once") else 0
        unique = [f"unique-{self.submitted}"] if rng.random() < 0.1 else None
        payload = b'{"user": %d}' % rng.randrange(10**9)
        group = JobGroup(
            spec, [payload], run_at_ms, expires_ms, unique_keys=unique, unique_ttl_ms=DAY_MS
        )
        key = f"request-{self.submitted}" if rng.random() < 0.1 else ""
        self._book(SubmitJobs([group], key, 1 if key else 0, DAY_MS if key else 0))

    def _book(self, *commands: Command) -> Effects:
        effects = self._node.book(*commands)
        for job in ready_rows(effects):
            name = job.spec_row.spec.name
            if name != "ignored" and not (name == "tried-once" and job.attempt):
                self._ready.append(job.id)
        self._due += effects.schedules_due
        for finished in effects.jobs_finished:
            self.ended[f"{finished.job.spec_row.spec.name} {finished.error_type}".strip()] += 1
        return effects

    def _work(self) -> None:
        """Launch all due schedules, and run all ready jobs."""
        while self._due or self._ready:
            due, self._due = self._due, []
            for schedule_id, fire_ms in due:
                next_ms = max(fire_ms + DAY_MS // RUNS_A_DAY, self._node.wall.now_ms() + 1)
                self._book(FireSchedule(schedule_id, fire_ms, next_ms))
            ready, self._ready = self._ready, []
            if ready:
                self._run(ready)
        dead = self._node.state.tables.dead
        if len(dead) > DEAD_MAX:
            self._book(PurgeDead(list(islice(dead, len(dead) - DEAD_MAX))))

    def _run(self, job_ids: list[int]) -> None:
        started = self._book(AssignJobs(1, job_ids)).jobs_assigned
        runs = [(job.id, job.attempt, job.spec_row.spec.name) for job in started]
        self._node.wall.advance(RUN_MS)
        retry_ms = self._node.wall.now_ms() + RETRY_MS
        failures = [
            JobFailure(job_id, attempt, "ValueError", "no", retry_ms if name != "broken" else 0)
            for job_id, attempt, name in runs
            if name in ("broken", "tried-once") or (name == "shaky" and attempt == 1)
        ]
        failed = {each.job_id for each in failures}
        done = [(job_id, attempt) for job_id, attempt, _ in runs if job_id not in failed]
        if failures:
            self._book(FailJobs(1, failures))
        if done:
            self._book(CompleteJobs(1, [i for i, _ in done], [attempt for _, attempt in done]))

    def _look_around(self) -> None:
        """Query the newest jobs, the failed jobs with a tag, and one random job."""
        reader, next_id = self._node.reader, self._node.state.next_job_id
        reader.page(HistoryQuery(), next_id, 50)
        reader.page(HistoryQuery(tag="tag-3", status="failed"), next_id, 5)
        reader.find(self._rng.randrange(1, next_id))
