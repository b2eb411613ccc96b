"""Tests with random commands that jobs with the same unique key run one after the other.

For a longer search, run `FOLLOWING_LIVES=2000 pytest ...`.
"""

import os
import random
from collections import defaultdict
from collections.abc import Sequence

import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import IN_ORDER_POLICIES, ChangeJob, KeyJobs, NoteJobs
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_AFTER,
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REPLACE,
    ON_CONFLICT_RETURN,
    Callback,
    Dependency,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
)
from cluster.machine.stored.jobs.tables.links import CALLBACKS
from cluster.machine.stored.jobs.tables.notes import Notes
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch

LIVES = int(os.environ.get("FOLLOWING_LIVES", "40"))
MODES = {
    "after": (ON_CONFLICT_AFTER,),
    "order": (ON_CONFLICT_IN_ORDER,),
    "strict": (ON_CONFLICT_IN_STRICT_ORDER,),
    "mixed": (ON_CONFLICT_AFTER, ON_CONFLICT_IN_ORDER, ON_CONFLICT_IN_STRICT_ORDER),
    "replaced": (ON_CONFLICT_IN_ORDER, ON_CONFLICT_IN_STRICT_ORDER, ON_CONFLICT_REPLACE),
    "plain": (ON_CONFLICT_RETURN, ON_CONFLICT_REPLACE, ON_CONFLICT_AFTER),
    "any": tuple(range(6)),
}
WORKER = WorkerSpec("host", 1_000, ("*",), ("t",), {})


def limit_keys_of(payload: bytes) -> tuple[JobKey, ...]:
    number = int(payload) % 3
    return (JobKey("customer", str(number)),) if number else ()


def notes_of(payload: bytes) -> bytes:
    return Notes(payload.decode()).text if int(payload) % 2 else b""


def with_attachments(command: c.Command) -> list[c.Command]:
    """Returns a submission with the limit keys and notes that its payloads stand for."""
    if not isinstance(command, c.SubmitJobs | c.SubmitLinked):
        return [command]
    payloads = [payload for group in command.groups for payload in group.payloads]
    commands: list[c.Command] = [command]
    if any(keys := [limit_keys_of(each) for each in payloads]):
        places = [n if each else 0 for n, each in enumerate(keys, 1)]
        commands.append(KeyJobs([KeySet(each) for each in keys], places))
    if any(notes := [notes_of(each) for each in payloads]):
        commands.append(NoteJobs(notes, [n if each else 0 for n, each in enumerate(notes, 1)]))
    return commands


class Life:
    """A state machine that receives random commands."""

    def __init__(self, seed: int) -> None:
        self.rng, self.state, self.now_ms = random.Random(seed), State(), 1_000_003
        self.keys: dict[int, str] = {}  # the unique key of every job
        self.newest: dict[str, tuple[int, bytes]] = {}
        self.groups: dict[bytes, c.JobGroup] = {}  # the options of each payload
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))
        self.tell(c.RegisterWorker(WORKER))

    def tell(self, *commands: c.Command) -> None:
        results, _ = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        for command, result in zip(commands, results, strict=True):
            if isinstance(command, c.SubmitJobs | c.SubmitLinked):
                if result is Rejected.FINISHED:
                    continue  # One of its dependencies has already finished.
                assert isinstance(result, Submitted)
                said = [
                    (key, payload)
                    for group in command.groups
                    for key, payload in zip(group.unique_keys or (), group.payloads, strict=True)
                ]
                for job_id, (key, payload) in zip(result.ids or (), said, strict=True):
                    self.keys[job_id], self.newest[key] = key, (job_id, payload)
                self.groups |= {each: group for group in command.groups for each in group.payloads}

    # -- what may happen ---------------------------------------------------------------------------

    def submit(self) -> c.Command:
        rng, groups = self.rng, []
        is_linked = rng.random() < 0.4
        for _ in range(rng.choice((1, 1, 2))):
            name = rng.choice([*MODES])
            keys = [name + str(rng.randrange(2)) for _ in range(rng.choice((1, 1, 1, 3)))]
            payloads = [b"%d" % rng.randrange(10**9) for _ in keys]
            due_ms = rng.choice((0, 0, self.now_ms + rng.randrange(1, 3_000)))
            expires_ms = rng.choice((0, 0, 0, max(due_ms, self.now_ms) + rng.randrange(1, 5_000)))
            deadline_ms = self.now_ms + rng.randrange(3_001, 9_000) if rng.random() < 0.1 else 0
            mode = rng.choice(MODES[name])
            ttl_ms = rng.choice((0, 4_000))
            spec = JobSpec("t", rng.choice("aab"), rng.choice((5, 5, 5, 2)), rng.choice((0, 3)))
            fields = (spec, payloads, due_ms, expires_ms, deadline_ms, keys, mode, ttl_ms)
            if is_linked:
                locks = rng.choice(((), ("db",)))
                live = (
                    [*self.state.tables.jobs]
                    if name == "any" and mode not in IN_ORDER_POLICIES
                    else []
                )
                waits_for = tuple(Dependency(i) for i in self.some(live)[: rng.randrange(3)])
                callback = rng.choice((None, Callback(JobSpec("t"), b'{"n":%b,' % payloads[0])))
                groups.append(LinkedGroup(*fields, waits_for, on_success=callback, locks=locks))
            else:
                groups.append(c.JobGroup(*fields))
        return c.SubmitLinked(groups) if is_linked else c.SubmitJobs(groups)

    def assign(self) -> c.Command:
        ready = [job.id for job in self.state.tables.jobs.values() if job.state == lifecycle.READY]
        return c.AssignJobs(self.worker, self.some(ready))

    def end(self) -> c.Command:
        tables = self.state.tables
        running = {i: job.attempt for i, job in tables.jobs.items() if job.state == 10}
        running |= {i: row.letter.job.attempt for i, row in tables.stopping.by_job.items()}
        ids = self.some([*running])
        attempts, later_ms = [running[i] for i in ids], self.now_ms + self.rng.randrange(1, 2_000)
        how = self.rng.randrange(8)
        if how < 4:
            return c.CompleteJobs(0, ids, attempts, None)
        if how == 4:
            return c.ReleaseJobs(0, ids, attempts)
        if how == 5:
            return c.PostponeJobs(
                0, [c.JobPostponement(i, running[i], later_ms, "busy") for i in ids]
            )
        again_ms = later_ms if how == 6 else 0
        return c.FailJobs(0, [c.JobFailure(i, running[i], "E", "no", again_ms) for i in ids])

    def cancel(self) -> c.Command:
        return c.CancelJobs(self.some([*self.state.tables.jobs]), "by hand")

    def retry(self) -> c.Command:
        at_ms = self.rng.choice((0, self.now_ms + 700))
        return c.RetryJobs(self.some([*self.state.tables.dead]), at_ms)

    def purge(self) -> c.Command:
        return c.PurgeDead(self.some([*self.state.tables.dead]))

    def change(self) -> c.Command:
        (job_id,) = self.some([*self.state.tables.jobs])[:1] or (1,)
        at_ms = self.rng.choice((None, self.now_ms + 500))
        return ChangeJob(job_id, c.JobChanges(priority=self.rng.randrange(1, 9)), at_ms)

    def lose(self) -> c.Command:
        return c.RemoveWorker(self.worker, self.rng.random() < 0.5, "gone")

    def set_back(self) -> c.Command:
        self.now_ms -= self.rng.choice((50, 5_000, 500_000))
        return c.SetTimeBack(self.now_ms, self.state.setbacks)

    @property
    def worker(self) -> int:
        return next(iter(self.state.tables.workers), 0)

    def some(self, ids: Sequence[int]) -> list[int]:
        return sorted(self.rng.sample(ids, min(len(ids), self.rng.choice((1, 1, 2, 9)))))

    def step(self) -> None:
        rng = self.rng
        kinds = (self.submit, self.assign, self.end, self.cancel, self.retry, self.purge)
        kinds = (*kinds, self.change, self.lose, self.set_back)
        weights = (6, 6, 6, 1, 1, 0.5, 0.5, 0.1, 0.1)
        made = [make() for make in rng.choices(kinds, weights, k=rng.choice((1, 1, 3)))]
        self.now_ms += rng.choice((0, 0, 1, 300, 1_700))
        self.tell(*(each for command in made for each in with_attachments(command)))
        if not self.state.tables.workers:
            self.tell(c.RegisterWorker(WORKER))
        if rng.random() < 0.03:
            self.state = snapshot.load([dump(self.state)])

    # -- what must hold ----------------------------------------------------------------------------

    def check(self) -> None:
        tables = self.state.tables
        lines: dict[str, list[int]] = defaultdict(list)
        for job_id in sorted([*tables.jobs, *tables.stopping.by_job]):
            if job_id in self.keys:  # Callbacks have no keys.
                lines[self.keys[job_id]].append(job_id)
        for key, ids in lines.items():
            live = [i for i in ids if i in tables.jobs]
            fresh = [i for i in live if not tables.jobs[i].attempt]
            begun = [
                i
                for i in ids
                if not tables.dependents.predecessor(i) or i in tables.stopping.by_job
            ]
            for job_id in fresh:
                self.check_options(job_id)
            running = [i for i in ids if i not in live or tables.jobs[i].state == lifecycle.RUNNING]
            assert len(running) <= 1, f"{key}: {running} run side by side"
            if key.startswith("any"):
                continue  # Some of these wait only for jobs with other keys.
            assert len(begun) <= 1, f"{key}: {begun} go on side by side"
            assert not set(begun) & set(fresh[1:]), f"{key}: {begun} begins before {fresh}"
            if live:
                assert tables.uniques[key].job_id == live[-1], f"{key}: another one has it"
            if key.startswith("after"):
                assert len(live) <= 2, f"{key}: {live} wait"
            if key.startswith(("after", "replaced")):
                job_id, payload = self.newest[key]
                if job_id in tables.jobs:
                    assert tables.jobs[job_id].payload == payload, f"{key}: an old payload"
            begins = [i for i in begun if i in tables.jobs and not tables.jobs[i].attempt]
            if key.startswith("strict") and begins:
                dead = [i for i in tables.dead if self.keys.get(i) == key and i < begun[0]]
                assert not dead, f"{key}: {begun} begins behind dead letters {dead}"

    def check_options(self, job_id: int) -> None:
        """A job has all options of the submission whose payload it has."""
        tables = self.state.tables
        job = tables.jobs[job_id]
        payload, spec = bytes(job.payload), job.spec_row.spec
        group = self.groups[payload]
        turn = tables.lock_queues.get(job_id)
        rows = [
            tables.callbacks.get(w.id) for w in tables.watched.of(job_id) if w.kind == CALLBACKS
        ]
        assert (spec.queue, spec.max_retries) == (group.spec.queue, group.spec.max_retries)
        assert (turn.locks if turn else ()) == getattr(group, "locks", ())
        assert (rows[0].on_success if rows else None) == getattr(group, "on_success", None)
        assert tables.job_keys.of(job_id) == limit_keys_of(payload)
        assert tables.job_notes.of(job_id) == notes_of(payload)

    def come_to_an_end(self) -> None:
        """Runs all remaining jobs and purges the dead letters. Nothing may be left afterwards."""
        tables = self.state.tables
        for _ in range(10_000):
            if not (tables.jobs or tables.dead or tables.stopping.by_job):
                break
            self.now_ms += 10_000
            self.tell(c.PurgeDead([*tables.dead]))
            if not (tables.jobs or tables.stopping.by_job):
                continue
            ready = [job.id for job in tables.jobs.values() if job.state == lifecycle.READY]
            self.tell(c.AssignJobs(self.worker, ready))
            running = {i: job.attempt for i, job in tables.jobs.items() if job.state == 10}
            running |= {i: row.letter.job.attempt for i, row in tables.stopping.by_job.items()}
            assert (
                running
                or tables.dead
                or any(
                    job.state == lifecycle.READY or job.run_at_ms < lifecycle.BLOCKED_DUE_MS
                    for job in tables.jobs.values()
                )
            ), f"{[*tables.jobs]} wait for ever"
            self.tell(c.CompleteJobs(0, [*running], [*running.values()], None))
        self.now_ms += 10_000
        self.tell()
        assert not (tables.jobs or tables.uniques or len(tables.dependents)), "something is left"


@pytest.mark.parametrize("part", range(4))
def test_jobs_of_one_key_run_one_after_the_other(part: int) -> None:
    for seed in range(part, LIVES, 4):
        life = Life(seed)
        for step in range(60):
            life.step()
            try:
                life.check()
                if step % 10 == 0:
                    invariants.check_invariants(life.state)
            except AssertionError as error:
                raise AssertionError(f"seed {seed}, step {step}: {error}") from None
        life.come_to_an_end()


def test_a_waiting_jobs_delay_is_corrected_when_time_is_set_back() -> None:
    """The delay was counted from a clock that was a year ahead."""
    life, ahead_ms = Life(0), 365 * 86_400_000

    def submit(due_ms: int) -> c.Command:
        group = c.JobGroup(JobSpec("t"), [b""], due_ms, 0, 0, ["order"], ON_CONFLICT_IN_ORDER)
        return c.SubmitJobs([group])

    life.tell(submit(0), c.AssignJobs(1, [1]))
    life.now_ms += ahead_ms
    life.tell(submit(life.now_ms + 5_001))
    life.now_ms -= ahead_ms
    life.tell(c.SetTimeBack(life.now_ms, life.state.setbacks))
    life.tell(c.CompleteJobs(0, [1], [1], None))
    assert life.state.tables.jobs[2].run_at_ms == life.now_ms + 5_001
