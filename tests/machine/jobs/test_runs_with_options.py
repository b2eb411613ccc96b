"""Runs of jobs with options give the results, state and history of the plain path."""

from random import Random

import pytest
from machine_replicas import book, dump, facts, written

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SingleJob, SubmitEach
from cluster.machine.stored.jobs.rows import JobKey, JobSpec
from cluster.machine.stored.limits.rows import Rate
from cluster.machine.stored.workers.rows import WorkerSpec
from tests import nightly

RATE = Rate(30, 30, 30, 10**6, 30 * 10**6)
LIMITS = [
    c.SetLimit("key", "customer", "", 2),
    c.SetLimit("key", "customer", "", 0, RATE),
    c.SetLimit("key", "customer", "", 1, Rate(0)),
    c.SetLimit("task", "b", "", 15),
    c.SetLimit("task", "b", "", 0, RATE),
]


def submission(rng: Random, now_ms: int) -> c.Command:
    """Returns a run of jobs with the same kinds of options. One job may differ, or be a repeat."""
    later = [rng.choice([0] * 7 + [now_ms + 400]) for _ in range(3)]
    policy = rng.choice([0, 0, 0, c.ON_CONFLICT_REJECT, c.ON_CONFLICT_REPLACE])
    if rng.random() < 0.1:
        policy = rng.choice(sorted(c.IN_ORDER_POLICIES))
    spec = JobSpec(rng.choice("ab"), timeout_ms=5_000)
    options = c.JobGroup(spec, [], *later, None, policy, rng.choice((0, 900, 70_000, 70_000)))
    is_unique = rng.random() < 0.8
    customers = rng.choice((0, 5, 900, 900))
    ttl_ms = rng.choice((700, 1_000_000))
    jobs = [
        SingleJob(
            payload=b"%d" % n,
            request_key=f"r{rng.random()}",
            request_ttl_ms=ttl_ms,
            unique_key=f"u{rng.random()}" * is_unique,
            keys=(JobKey("customer", str(rng.randrange(customers))),) if customers else (),
            notes=b'{"description":"%d"}' % n,
        )
        for n in range(rng.randrange(6, 70))
    ]
    differences = [
        ("unique_key", ""),
        ("unique_key", "often"),
        ("unique_key", jobs[0].unique_key),
        ("request_key", "often"),
        ("keys", (JobKey("customer", "1", 3),)),
        ("keys", (JobKey("region", "1"),)),
        ("notes", b""),
    ]
    if rng.random() < 0.5:
        setattr(rng.choice(jobs), *rng.choice(differences))
    if rng.random() < 0.8:
        return SubmitEach([options], [0] * len(jobs), jobs, [1] * rng.choice((0, 0, 30)))
    payloads = [job.payload for job in jobs]
    keys = [job.unique_key for job in jobs]
    return c.SubmitJobs([c.JobGroup(spec, payloads, *later, keys, policy, options.unique_ttl_ms)])


def command(rng: Random, model: State) -> c.Command:
    worker_id = rng.choice((1, 2))
    running = model.tables.workers[worker_id].running
    some = [*running][: rng.randrange(8, 60)]
    if rng.random() < 0.2:
        rng.shuffle(some)
    ready = [job.id for job in model.tables.jobs.values() if job.state == lifecycle.READY]
    choice = rng.randrange(20)
    if choice < 5:
        return submission(rng, model.now_ms)
    if choice < 10:
        return c.AssignJobs(worker_id, ready[:80] + ready[:1])
    if choice == 10:
        return rng.choice(LIMITS)
    if choice == 11:
        return c.CancelJobs(ready[3:4] + some[3:4])
    if choice == 12 and some:
        failure = c.JobFailure(some[0], running[some[0]], "E", "", model.now_ms + 1, "")
        return c.FailJobs(worker_id, [failure])
    logs = [rng.choice((None, "done")) for _ in some]
    return c.CompleteJobs(worker_id, some, [*map(running.get, some)], None, logs)


@pytest.mark.parametrize("seed", nightly.first(2, range(40)))
def test_runs_with_options_behave_as_on_the_plain_path(seed: int) -> None:
    rng = Random(seed)
    state = State()
    model = State()
    model.uses_fast_paths = False
    worker = c.RegisterWorker(WorkerSpec("host", 999, ("*",), ("a", "b")))
    commands: list[c.Command] = [c.RaiseLevel(HIGHEST_LEVEL), worker, worker]
    started_runs = ended_runs = 0
    for step in range(250):
        now_ms = model.now_ms + rng.choice((1, 1, 1, 300)) + 60_000 * (step == 200)
        entry = c.encode_batch(c.Batch(1, now_ms, commands))
        results, effects = book(state, entry)
        expected_results, expected = book(model, entry)
        assert (results, state.digest) == (expected_results, model.digest)
        assert written(effects.jobs_finished) == written(expected.jobs_finished)
        assert facts(effects) == facts(expected)
        started_runs += len(effects.jobs_assigned.runs)
        ended_runs += len(effects.jobs_finished.runs)
        if step % 50 == 49:
            assert dump(state) == dump(model)
            invariants.check_invariants(state)
        commands = [command(rng, model)]
    assert started_runs > 5
    assert ended_runs > 5
