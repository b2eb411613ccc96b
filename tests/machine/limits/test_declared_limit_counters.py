"""The counters of declared limits stay exact through random histories and snapshots."""

import random

import pytest
from machine_moves import declared_limits
from machine_replicas import book, dump
from machine_values import NAMES, NUMBER_MAX, QUEUES, Move
from msgspec.structs import replace
from scripted_log import WORK, WORKER_ID, Run

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.reducers.limits.assignment_checks import job_limit_checks
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import StoreVersion, SwitchVersion
from cluster.machine.stored.applications.rows import Outline, TaskCode, Version
from cluster.machine.stored.jobs.commands import CorrectCost, KeyColumns
from cluster.machine.stored.jobs.tables.limit_keys import KeyUsage
from cluster.machine.stored.limits.rows import Limit, Rate
from cluster.machine.stored.limits.tables.limits import Limits, scoped_name
from cluster.machine.stored.tenants.task_names import qualified_task_name
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.applications import VERSION_LABEL


def reloaded(state: State) -> State:
    return snapshot.load([dump(state)])


def release_commands(rng: random.Random, state: State) -> list[c.Command]:
    """Starts a worker of a version with limits, removes such a worker, or switches to a version."""
    number = rng.randrange(3)
    name = f"shop@{number}"
    task = NAMES[number % 2]
    limits = (Limit("task", task, concurrency=2 + number), Limit("key", "customer", concurrency=2))
    outline = Outline(QUEUES, {task: TaskCode(QUEUES[0], (), "")}, limits=limits)
    row = state.tables.applications.find("shop")
    others = sorted(state.tables.workers.keys() - {WORKER_ID})
    if others and rng.random() < 0.3:
        return [c.RemoveWorker(rng.choice(others))]
    if row is not None and rng.random() < 0.3:
        return [SwitchVersion("shop", row.version, name)]
    return [
        StoreVersion(Version(name, "", b"{}", outline, (rng.choice(QUEUES),), ())),
        c.RegisterWorker(WorkerSpec(name, 1, QUEUES, NAMES, {VERSION_LABEL: name})),
    ]


def random_commands(rng: random.Random, state: State) -> list[c.Command]:
    ids = sorted(job.id for job in state.tables.running_jobs()) or [1]
    job = state.tables.jobs.find(job_id := rng.choice(ids))
    attempt = 1 if job is None else job.attempt
    failure = c.JobFailure(job_id, attempt, "ConnectionError", "", rng.choice((0, 1)))
    spec = replace(WORK, name=rng.choice(NAMES), queue=rng.choice(QUEUES))
    customers = KeyColumns(("customer",), [rng.choices("abc", k=3)])
    everything = c.AssignJobs(WORKER_ID, [*range(1, state.totals.submitted + 1)] or [1])
    choices: list[list[c.Command]] = [
        [c.SubmitJobs([c.JobGroup(spec, [b"1"] * 3)]), customers],
        [everything],
        [everything],
        [c.CompleteJobs(WORKER_ID, [job_id], [attempt], None)],
        [c.FailJobs(WORKER_ID, [failure])],
        [c.FailByOutage(WORKER_ID, [failure])],
        [c.CancelJobs([job_id])],
        [CorrectCost(WORKER_ID, job_id, attempt, "customer", 5)],
        [declared_limits(Move(0, *(rng.randint(0, NUMBER_MAX) for _ in range(4))))],
        release_commands(rng, state),
    ]
    return rng.choice(choices)


@pytest.mark.parametrize("first_seed", [0, 5])
def test_a_node_that_restarts_counts_as_one_that_does_not(first_seed: int) -> None:
    counted = 0
    for seed in range(first_seed, first_seed + 5):
        rng = random.Random(seed)
        state = Run().state
        restarted = reloaded(state)
        for step in range(200):
            entry = c.encode_batch(c.Batch(1, state.now_ms + 900, random_commands(rng, state)))
            results, effects = book(state, entry)
            assert results == book(restarted, entry)[0]
            counts = state.tables.declared_limits.running()
            assert counts == restarted.tables.declared_limits.running()
            state.tables.declared_limits.check()
            for job in effects.jobs_assigned:
                checks = job_limit_checks(
                    state.tables, job.spec_row.lane, state.tables.job_keys.asks(job.id)
                )
                assert all(
                    each.running <= (each.limit.concurrency or each.running) for each in checks
                )
            counted += bool(counts)
            if step % 25 == 0:
                restarted = reloaded(restarted)
        invariants.check_invariants(state)
        assert state.totals.rejected_internal == 0
    assert counted > 300  # Otherwise the test has exercised too little.


@pytest.mark.parametrize("seed", range(5))
def test_comparing_counters_admits_the_same_jobs_as_checking_each_limit(seed: int) -> None:
    rng = random.Random(seed)
    counting = Run().state
    checking = reloaded(counting)
    checking.tables.limits.put(Limit("key", "unused", rate=Rate(1, 1_000, 1)))
    counted = 0
    for _ in range(300):
        entry = c.encode_batch(c.Batch(1, counting.now_ms + 900, random_commands(rng, counting)))
        assert book(counting, entry)[0] == book(checking, entry)[0]
        running = counting.tables.job_keys.scoped_running()
        assert running == checking.tables.job_keys.scoped_running()
        counted += bool(running) and not counting.tables.limits.keys_need_checks
    assert checking.tables.limits.keys_need_checks
    assert counted > 10  # Otherwise the test has exercised too little.


def test_raising_the_level_applies_the_limit_of_a_release_that_is_not_current() -> None:
    run = Run(LEVEL_17)
    for name, concurrency in (("shop@old", 1), ("shop@new", 4)):
        limits = (Limit("task", WORK.name, concurrency=concurrency),)
        outline = Outline(QUEUES, {WORK.name: TaskCode(WORK.queue, (), "")}, limits=limits)
        run.tell(StoreVersion(Version(name, "", b"{}", outline, (WORK.queue,), ())))
        run.tell(c.RegisterWorker(WorkerSpec(name, 1, QUEUES, NAMES, {VERSION_LABEL: name})))
    run.tell(SwitchVersion("shop", run.state.tables.applications.by_name["shop"].version, name))
    for level, concurrency in ((LEVEL_17, 4), (LEVEL_18, 1)):
        run.tell(c.RaiseLevel(level))
        for state in (run.state, reloaded(run.state)):
            [check] = job_limit_checks(state.tables, (WORK.queue, WORK.name), ())
            assert check.limit.concurrency == concurrency


def test_a_job_that_is_stopping_still_counts_for_its_tenant_after_a_restart() -> None:
    run = Run()
    name = qualified_task_name("red", WORK.name)
    run.tell(c.SetLimit("task", name, concurrency=1))
    run.tell(c.CancelJobs([run.start_new(replace(WORK, queue="red.default"))]))
    assert run.state.tables.stopping.by_job
    assert reloaded(run.state).tables.tenants_running == {name: 1}


def test_the_cached_concurrency_of_a_declared_key_limit_follows_every_change() -> None:
    limits = Limits()
    name = scoped_name("customer", "shop")
    for_all = Limit("key", name, concurrency=5)
    for_one = Limit("key", name, "b", concurrency=3)
    usages = [KeyUsage(name, value, running=4) for value in "aba"]

    def has_room() -> list[bool]:
        return [limits.allows_one_more((usage,)) for usage in usages]

    limits.set_in_code({for_all.subject: for_all})
    assert has_room() == [True, True, True]
    limits.set_current(for_one.subject, 2)
    assert has_room() == [True, False, True]
    limits.set_current(for_one.subject, None)
    assert has_room() == [True, True, True]
    limits.set_in_code({for_all.subject: for_all, for_one.subject: for_one})
    assert has_room() == [True, False, True]
    limits.set_in_code({for_all.subject: replace(for_all, concurrency=4)})
    assert has_room() == [False, False, False]
    limits.put(Limit("key", "customer", "b", concurrency=9))  # It overrides the code.
    assert has_room() == [False, True, False]
