"""Tests that the bulk fast paths for cancelling and restoring jobs match the plain path."""

from itertools import chain
from random import Random
from typing import Any

import pytest
from machine_replicas import dump, written
from machine_undo import begun, opened, tell, undo_all

from chaos.ready_rows import ready_rows
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot, views
from cluster.machine.apply import apply
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs, MixedGroup
from cluster.machine.stored.jobs.rows import (
    Callback,
    Dependency,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
)
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from tests import nightly

BY_CUSTOMER = c.SubmitMixed([MixedGroup(JobSpec("call"), [b"c"] * 30, priorities=b"\1\2\3" * 10)])
LATER_MS = 90_000
SEEDS = nightly.size(4, 12)
KEY_SETS = [
    KeySet((JobKey("customer", "a"),)),
    KeySet((JobKey("customer", "a"), JobKey("region", "eu"))),
    KeySet((JobKey("customer", "b", 3),)),
]


def _submitted() -> tuple[State, list[int]]:
    state = begun()
    ready = c.JobGroup(JobSpec("mail"), [b"%d" % n for n in range(40)])
    waiting = c.JobGroup(JobSpec("report", queue="night"), [b"r"] * 40, LATER_MS)
    few = c.JobGroup(JobSpec("mail", priority=2), [b"x"] * 3, LATER_MS // 2)
    tell(state, c.SubmitJobs([ready, waiting, few]), BY_CUSTOMER)
    tell(state, c.AssignJobs(1, [2, 3]))
    return state, sorted(state.tables.jobs)


def _history(job_ids: list[int], later_ms: int) -> list[Any]:
    """Returns the results and states after a cancellation, after its undo, and once all is due."""
    state, _ = _submitted()
    undo_id = opened(state)
    results = tell(state, c.CancelJobs(job_ids, "purged", undo_id))
    told = [results, dump(state)]
    tell(state, later_ms=later_ms)
    told += [undo_all(state, undo_id), dump(state)]
    tell(state, later_ms=LATER_MS)
    return [*told, dump(state)]


@pytest.mark.parametrize("later_ms", [1, LATER_MS // 2, 2 * LATER_MS])
@pytest.mark.parametrize("with_running", [False, True])
def test_bulk_cancel_and_undo_match_the_plain_path(
    monkeypatch: pytest.MonkeyPatch, later_ms: int, with_running: bool
) -> None:
    _, ids = _submitted()
    wanted = [job_id for job_id in ids if with_running or job_id not in (2, 3)]
    monkeypatch.setattr(bulk_fast_paths.restore, "attempt", lambda *_: None)  # dumps would differ
    together = _history(wanted, later_ms)
    _one_by_one(monkeypatch)
    assert together == _history(wanted, later_ms)


def _one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_fast_paths.cancel, "attempt", lambda *_: None)
    monkeypatch.setattr(bulk_fast_paths.cancel_rows, "attempt", lambda *_: None)
    monkeypatch.setattr(bulk_fast_paths.restore, "attempt", lambda *_: None)
    monkeypatch.setattr(bulk_fast_paths.restore_rows, "attempt", lambda *_: None)


class Story:
    """Submits, assigns, cancels and restores jobs at random. `seen` collects everything observable,
    which must not depend on whether jobs are stored in rows or in blocks."""

    def __init__(self, seed: int) -> None:
        self.state, self.seen, self.without_rows = begun(), list[Any](), 0
        self._random, self._undos, self._batches = Random(seed), list[int](), list[range]()
        steps = (self._submit, self._cancel, self._cancel, self._undo, self._assign, self._wait)
        for step in (self._submit, *self._random.choices(steps, k=16)):
            step()

    def _tell(self, *commands: Any, later_ms: int = 1) -> list[Any]:
        state = self.state
        results, effects = apply(state, c.Batch(1, state.now_ms + later_ms, [*commands]))
        for lot in (effects.jobs_finished, effects.jobs_undone):
            self.without_rows += len(getattr(lot, "lazy_runs", ()))
            self.seen.append(written(lot))
        invariants.check_invariants(state)
        jobs = [views.job(state, job_id) for job_id in sorted(state.tables.jobs)]
        ready = sorted(job.id for job in ready_rows(effects))
        self.seen += [results, state.digest, jobs, ready, len(effects.jobs_withdrawn)]
        self.seen += [[*state.tables.undo_log.records()], repr(state.totals)]
        self.seen.append([*state.tables.job_keys.rows()])
        if self._random.random() < 0.2:
            self.state = snapshot.load([dump(state)])
        return results

    def _submit(self) -> None:
        choice, now_ms = self._random.choice, self.state.now_ms
        for _ in range(3):
            width, count = choice((0, 3, 3, 3, 3, 20_000)), choice((2, 9, 17, 17, 30, 30))
            payloads = [b"%d" % n * choice((1, 2)) + b"x" * width for n in range(count)]
            spec = JobSpec(choice(("mail", "report")), priority=choice((5, 5, 3)))
            run_at_ms = choice((0, now_ms + LATER_MS))
            expires_ms = choice((*[0] * 9, now_ms + 3 * LATER_MS))
            keys = KeyJobs(KEY_SETS, self._random.choices(range(len(KEY_SETS) + 1), k=count))
            submit = c.SubmitJobs([c.JobGroup(spec, payloads, run_at_ms, expires_ms)])
            told, *_ = self._tell(submit, *choice(((), (keys,))))
            self._batches.append(range(told.first, told.first + count))
        if self._random.random() < 0.3:
            awaited = (Dependency(choice(sorted(self.state.tables.jobs))),)
            self._tell(c.SubmitLinked([LinkedGroup(spec, [b"a"] * 10, depends_on=awaited)]))
        if self._random.random() < 0.3:
            follower = Callback(JobSpec("clean"), b"{}")
            self._tell(c.SubmitLinked([LinkedGroup(spec, [b"f"] * 10, on_failure=follower)]))

    def _some(self, ids: list[int]) -> list[int]:
        start = self._random.randint(0, len(ids))
        return ids[start : start + self._random.choice((10, 30, 200))]

    def _cancel(self) -> None:
        ids = self._some(sorted(self.state.tables.jobs))
        if self._random.random() < 0.8:  # the usual case: whole batches, or parts of them
            batches = self._random.sample(self._batches, self._random.choice((1, 1, 2)))
            ids = sorted(chain(*batches))[self._random.choice((0, 0, 4)) :]
        ids = self._random.choice((ids, ids[::-1], ids[::-1], ids[20:] + ids[:20], ids + ids[:9]))
        if not self._undos or self._random.random() < 0.7:
            self._undos.append(self._tell(BeginUndo("cancel"))[0].number)
        undo_id = self._random.choice((0, *self._undos[-1:] * 5))
        self._tell(c.CancelJobs(ids, "purged", undo_id, self._random.random() < 0.5))

    def _undo(self) -> None:
        for undo_id in self._undos[-2:]:
            for page in self.state.tables.undo_log.restorable_pages(undo_id):
                self._tell(Undo(undo_id, page.number))

    def _assign(self) -> None:
        jobs = self.state.tables.jobs
        ready = [job_id for job_id in sorted(jobs) if jobs[job_id].state == lifecycle.READY]
        self._tell(c.AssignJobs(1, self._some(ready)[:12]))

    def _wait(self) -> None:
        self._tell(later_ms=LATER_MS // 2)


def test_random_bulk_actions_match_the_plain_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Releases that store these jobs as rows must agree with this one."""
    stories = [Story(seed) for seed in range(SEEDS)]
    assert sum(story.without_rows for story in stories) > SEEDS
    _one_by_one(monkeypatch)
    for seed, story in enumerate(stories):
        assert story.seen == Story(seed).seen, f"seed {seed}"


def test_an_undone_purge_restores_the_jobs_into_blocks() -> None:
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"%d" % n for n in range(3_000)])]))
    undo_id = opened(state)
    tell(state, c.CancelJobs(sorted(state.tables.jobs, reverse=True), "purged", undo_id))
    undo_all(state, undo_id)
    assert state.tables.jobs.in_blocks == len(state.tables.jobs) == 3_000


def test_a_job_that_is_named_twice_is_cancelled_once() -> None:
    state, ids = _submitted()
    (result,) = tell(state, c.CancelJobs([*ids[10:30], ids[10]], "purged"))
    assert isinstance(result, PerJobCodes)
    assert result.codes.count(0) == 20


@pytest.mark.parametrize("only_pending", [False, True])
def test_cancelling_with_only_pending_leaves_running_jobs_alone(only_pending: bool) -> None:
    state, ids = _submitted()
    undo_id = opened(state)
    (result,) = tell(state, c.CancelJobs(ids, "purged", undo_id, only_pending))
    left = {2, 3} if only_pending else set[int]()
    codes = {job_id: int(Rejected.NOT_READY) if job_id in left else 0 for job_id in ids}
    assert result == PerJobCodes([*codes.values()])
    assert set(state.tables.jobs) == left
    assert state.tables.undo_log.entries[undo_id].jobs == len(ids) - len(left)


@pytest.mark.parametrize("count", [1, 40])
def test_restored_jobs_keep_their_due_time(count: int) -> None:
    """A leader that rebuilds its ready queues from the state then sees the same due time."""
    state, ids = _submitted()
    undo_id = opened(state)
    before = {state.tables.jobs.get(job_id).run_at_ms for job_id in ids[4 : 4 + count]}
    tell(state, c.CancelJobs(ids[4 : 4 + count], "purged", undo_id))
    tell(state)
    undo_all(state, undo_id)
    back = {state.tables.jobs.get(job_id).run_at_ms for job_id in ids[4 : 4 + count]}
    assert back == before
