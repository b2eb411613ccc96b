"""Tests the guarantees of durable functions in the state machine under random events.

For a longer search, run `FUNCTION_LIVES=2000 pytest ...`.
"""

import os
import random
from collections import defaultdict
from typing import NamedTuple

import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import NONE_REFUSED, PerJobCodes, Rejected, Submitted
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.attempts.worker_gone import is_crash_suspect
from cluster.machine.state import State
from cluster.machine.stored.durable import rows as records
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Declare, Leave, Save
from cluster.machine.stored.durable.rows import Function, Record, Wait
from cluster.machine.stored.durable.tables import functions as durable_functions
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import ON_CONFLICT_IN_STRICT_ORDER, JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job
from tests.machine_driver import apply_batch

LIVES = int(os.environ.get("FUNCTION_LIVES", "40"))
WORKER = WorkerSpec("host", 1_000, ("*",), ("t",), {})
FAR_MS = 10**11
EVENTS = ("paid", "sent", "red.told")


class Step(NamedTuple):
    """One step of a function. With `events` it is a wait, and with only `due_ms` a sleep."""

    name: bytes
    events: tuple[str, ...] = ()
    due_ms: int = 0


class Program:
    """A random function, and the results that the cluster has confirmed to it."""

    def __init__(self, rng: random.Random) -> None:
        self.lines: list[list[Step]] = []  # The steps of one line run concurrently.
        for line in range(rng.randrange(1, 7)):
            steps: list[Step] = []
            for place in range(rng.choice((1, 1, 1, 2, 4))):
                kind, name = rng.randrange(5), b"[%d,%d]" % (line, place)
                if kind < 3:
                    steps.append(Step(name))
                elif kind == 3:
                    steps.append(Step(name, (), rng.randrange(1, 9_000)))
                else:
                    some = rng.sample(EVENTS, rng.choice((1, 1, 2)))
                    steps.append(Step(name, tuple(some), rng.choice((0, rng.randrange(1, 9_000)))))
            self.lines.append(steps)
        self.saved: dict[bytes, bytes] = {}  # the results that the cluster has acknowledged
        self.number = self.attempt = 0
        self.last: tuple[AdvanceFunctions, list[int]] | None = None  # its last command


class Life:
    """A state machine whose functions meet random events and faults."""

    def __init__(self, seed: int) -> None:
        self.rng, self.state, self.now_ms = random.Random(seed), State(), 1_000_003
        self.programs: dict[int, Program] = {}
        self.sent: list[tuple[int, str, bytes]] = []  # Jobs with ids below the int may receive it.
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))
        self.tell(c.RegisterWorker(WORKER))

    def tell(self, *commands: c.Command) -> list[object]:
        return apply_batch(self.state, *commands, now_ms=self.now_ms, check=False).results

    def row(self, job_id: int) -> Function:
        return self.state.tables.functions.find(job_id) or Function(job_id)

    # -- what may happen ---------------------------------------------------------------------------

    def submit(self) -> None:
        rng = self.rng
        spec = JobSpec("t", queue=rng.choice(("q", "red.q")), max_retries=rng.choice((0, 3)))
        expires_ms = rng.choice((0, 0, self.now_ms + 20_001))
        deadline_ms = rng.choice((0, 0, 0, self.now_ms + 9_001))
        fields = (spec, [b"1"], 0, expires_ms, deadline_ms)
        if rng.random() < 0.3:
            key = rng.choice(("a", "b"))
            group = c.JobGroup(*fields, [key], ON_CONFLICT_IN_STRICT_ORDER)
        else:
            group = c.JobGroup(*fields)
        (answer,) = self.tell(c.SubmitJobs([group]))
        assert isinstance(answer, Submitted)
        self.programs[answer.ids[0] if answer.ids else answer.first] = Program(rng)

    def assign(self) -> None:
        ready = [job.id for job in self.state.tables.jobs.values() if job.state == lifecycle.READY]
        some = sorted(self.rng.sample(ready, self.rng.randrange(len(ready) + 1)))
        self.tell(c.AssignJobs(next(iter(self.state.tables.workers)), some))
        jobs = self.state.tables.jobs.rows_of(some)  # These programs have no clean-up.
        self.tell(AdvanceFunctions(0, [Declare(job.id, job.attempt, 0, False, "") for job in jobs]))

    def work(self) -> None:
        """Lets one of the running functions take its next action."""
        running = [job for job in self.state.tables.jobs.values() if job.state == lifecycle.RUNNING]
        if running:
            self.go_on(self.rng.choice(running))

    def go_on(self, job: Job) -> None:
        program, row = self.programs[job.id], self.row(job.id)
        if program.attempt != job.attempt:
            program.attempt, program.number, program.last = job.attempt, 0, None
        ended = {each.name: each for each in row.records}
        for steps in program.lines:
            if moves := self.moves_of(program, job, row, ended, steps):
                self.say(job, program, moves)
                return
            left = [step for step in steps if not self.is_over(ended.get(step.name))]
            if left:
                self.leave(job, program, row, ended)
                return
        (answer,) = self.tell(c.CompleteJobs(0, [job.id], [job.attempt], None))
        assert answer == NONE_REFUSED

    def is_over(self, record: Record | None) -> bool:
        return record is not None and (
            record.kind != records.SLEPT or record.at_ms <= self.state.now_ms
        )

    def moves_of(
        self,
        program: Program,
        job: Job,
        row: Function,
        ended: dict[bytes, Record],
        steps: list[Step],
    ) -> list[Save | Await]:
        """Returns the operations for the steps of one line that have not ended yet."""
        moves: list[Save | Await] = []
        waits = {wait.name: wait for wait in row.waits}
        for step in steps:
            if step.name in ended:
                continue
            who = (job.id, job.attempt, program.number + len(moves) + 1)
            wait = waits.get(step.name)
            if wait is not None:
                if 0 < wait.due_ms <= self.state.now_ms:
                    moves.append(Save(*who, Record(step.name, records.WAIT_TIMED_OUT), wait.number))
            elif step.events:
                due_ms = step.due_ms and self.state.now_ms + step.due_ms
                number = job.attempt * 1_000 + who[2]
                moves.append(Await(*who, Wait(number, step.name, due_ms, step.events)))
            elif step.due_ms:
                at_ms = self.state.now_ms + step.due_ms
                record = Record(step.name, records.SLEPT, b"", 0, at_ms, step.due_ms)
                moves.append(Save(*who, record))
            else:
                value = b"%d" % self.rng.randrange(10**9) * self.rng.choice((1, 1, 30, 60))
                moves.append(Save(*who, Record(step.name, records.COMPLETED, value)))
        return moves if self.rng.random() < 0.5 else moves[:1]

    def say(self, job: Job, program: Program, moves: list[Save | Await]) -> None:
        """Sends the operations. If the response is lost, repeats them, perhaps after an event."""
        program.number += len(moves)
        command = AdvanceFunctions(self.rng.choice((0, job.worker_id)), [*moves])
        (answer,) = self.tell(command)
        while self.rng.random() < 0.3:
            if self.rng.random() < 0.3:
                self.send()
            (answer,) = self.tell(command)
        assert isinstance(answer, PerJobCodes)
        if job.state != lifecycle.RUNNING:
            return
        for move, code in zip(moves, answer.codes, strict=True):
            assert code in (0, Rejected.FULL, Rejected.NOT_READY, Rejected.AFTER_REFUSED), code
            if not code and isinstance(move, Save):
                assert move.record.name not in program.saved, "booked twice"
                program.saved[move.record.name] = move.record.value
        if not answer.codes[0]:
            assert not is_crash_suspect(job) or job.attempt == self.row(job.id).attempt

    def leave(self, job: Job, program: Program, row: Function, ended: dict[bytes, Record]) -> None:
        """Usually suspends the function, which has only waits left."""
        if self.rng.random() < 0.3:
            return  # It stays on its worker for now.
        due = [wait.due_ms for wait in row.waits if wait.due_ms]
        due += [each.at_ms for each in row.records if not self.is_over(each)]
        known = sum([bool(each.event) for each in row.records])
        if self.rng.random() < 0.3:
            self.send()  # An event races with the suspension.
        program.number += 1
        run_at_ms = min(due, default=self.state.now_ms + FAR_MS)
        who = job.id, job.attempt, program.number
        (answer,) = self.tell(AdvanceFunctions(0, [Leave(*who, known, run_at_ms)]))
        assert isinstance(answer, PerJobCodes)
        news = len(self.row(job.id).records) > len(ended)
        assert answer.codes == [Rejected.NOT_READY if news else 0]

    def send(self) -> None:
        name, payload = self.rng.choice(EVENTS), b"%d" % len(self.sent)
        self.sent.append((self.state.next_job_id, name, payload))
        self.tell(SendEvent(name, payload, FAR_MS))

    def end_badly(self) -> None:
        jobs = [job for job in self.state.tables.jobs.values() if job.state == lifecycle.RUNNING]
        for job in jobs[: self.rng.randrange(3)]:
            if self.rng.random() < 0.5:
                self.tell(c.ReleaseJobs(0, [job.id], [job.attempt]))
            else:
                again_ms = self.rng.choice((0, self.now_ms + 700))
                self.tell(c.FailJobs(0, [c.JobFailure(job.id, job.attempt, "E", "", again_ms)]))

    def lose(self) -> None:
        """Loses the worker. That must cost no retry of a function that made progress."""
        tables = self.state.tables
        moved = {
            job.id: job.failures
            for job in tables.jobs.values()
            if job.state == lifecycle.RUNNING and self.row(job.id).attempt == job.attempt
        }
        suspects = {i for i in moved if is_crash_suspect(tables.jobs[i])}
        self.tell(c.RemoveWorker(next(iter(tables.workers)), True, "gone"))
        self.tell(c.RegisterWorker(WORKER))
        for job_id, failures in moved.items():
            if (job := tables.jobs.get(job_id)) is None:
                assert tables.dead[job_id].error_type == "deadline", f"{job_id} has died of a loss"
                continue
            assert job.failures == failures, f"{job_id}: the loss of its worker used up a retry"
            assert job_id in suspects or not is_crash_suspect(job), f"{job_id} came further"

    def decide(self) -> None:
        """Cancels, retries or purges a job, as an operator does."""
        tables = self.state.tables
        ids = [*tables.jobs, *tables.dead]
        if not ids:
            return
        job_id = self.rng.choice(ids)
        if self.rng.random() < 0.3 and job_id in tables.jobs:
            self.tell(c.CancelJobs([job_id], "enough"))
        elif job_id in tables.dead:
            retry = self.rng.random() < 0.7
            self.tell(c.RetryJobs([job_id]) if retry else c.PurgeDead([job_id]))

    def set_back(self) -> None:
        self.now_ms -= self.rng.choice((50, 5_000, 500_000))
        self.tell(c.SetTimeBack(self.now_ms, self.state.setbacks))

    def step(self) -> None:
        kinds = (self.submit, self.assign, self.work, self.send, self.end_badly, self.lose)
        kinds = (*kinds, self.decide, self.set_back)
        (do,) = self.rng.choices(kinds, (2, 5, 20, 2, 0.5, 0.4, 0.4, 0.1))
        self.now_ms += self.rng.choice((0, 0, 1, 300, 1_700))
        do()
        if self.rng.random() < 0.03:
            self.state = snapshot.load([dump(self.state)])

    # -- what must hold ----------------------------------------------------------------------------

    def check(self) -> None:
        tables = self.state.tables
        for job_id, row in tables.functions.by_job.items():
            job = tables.jobs.get(job_id)
            assert job is not None or job_id in tables.dead, f"{job_id} is over, its steps are not"
            names = [each.name for each in (*row.records, *row.waits)]
            assert len(names) == len({*names}), f"{job_id} has something twice: {names}"
            kept = {each.name: each.value for each in row.records if not each.event}
            assert kept == self.programs[job_id].saved, f"{job_id} has other results"
            self.check_events(row)
            if job is not None and job.state == lifecycle.RETRYING and row.away == job.attempt:
                due = [wait.due_ms for wait in row.waits if wait.due_ms]
                assert job.run_at_ms <= min(due, default=job.run_at_ms), f"{job_id} oversleeps"
        for job_id, program in self.programs.items():
            if job_id in tables.jobs and program.saved:
                assert job_id in tables.functions.by_job, f"{job_id} has lost its steps"

    def check_events(self, row: Function) -> None:
        """Checks that the function gets each event since its creation once and in order, and does
        not wait for an event that was already sent."""
        heard: dict[str, list[bytes]] = defaultdict(list)
        for record in row.records:
            if record.event:
                heard[record.event].append(record.value)
        for name in EVENTS:
            sent = [e for until, event, e in self.sent if event == name and until > row.job_id]
            some = heard[name]
            assert some == sent[: len(some)], f"{row.job_id} heard {some} of {sent}"
            if len(sent) > len(some):
                waits = [wait for wait in row.waits if name in wait.events]
                late = [wait for wait in waits if not 0 < wait.due_ms <= self.state.now_ms]
                assert not late, f"{row.job_id} waits for {name}, which was sent"

    def come_to_an_end(self) -> None:
        """Runs without further faults until all jobs have ended, and checks that nothing leaks."""
        tables = self.state.tables
        for _ in range(3_000):
            if not tables.jobs and not tables.dead and not tables.stopping.by_job:
                break
            self.now_ms += 1_000
            self.tell(c.PurgeDead([*tables.dead]))
            self.assign()
            for job in [job for job in tables.jobs.values() if job.state == lifecycle.RUNNING]:
                self.go_on(job)
            stopping = [(i, row.letter.job.attempt) for i, row in tables.stopping.by_job.items()]
            self.tell(c.ReleaseJobs(0, [i for i, _ in stopping], [n for _, n in stopping]))
            self.send()
        assert not tables.jobs, f"{[*tables.jobs]} wait for ever"
        functions = tables.functions
        assert not functions.by_job, "steps are left"
        assert not functions.size_bytes, "room is taken"


@pytest.mark.parametrize("part", range(4))
def test_functions_keep_their_saved_steps(part: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(part, LIVES, 4):
        # Most runs have very little room for steps.
        monkeypatch.setattr(durable_functions, "BYTES_MAX", (1 << 30, 9_000, 3_000)[seed // 4 % 3])
        life = Life(seed)
        for step in range(150):
            try:
                life.step()
                life.check()
                if step % 10 == 0:
                    invariants.check_invariants(life.state)
            except AssertionError as error:
                raise AssertionError(f"seed {seed}, step {step}: {error}") from error
        monkeypatch.setattr(durable_functions, "BYTES_MAX", 1 << 30)
        life.come_to_an_end()
