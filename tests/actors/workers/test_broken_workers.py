"""A broken worker costs no jobs. Real workers and nodes run in virtual time."""

import asyncio
import errno
from collections import Counter
from collections.abc import Callable
from itertools import count, groupby
from operator import itemgetter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.workers.rests import WorkerRests
from quorate import Batch, Context, Scheduler, Worker
from quorate.node import Node, Settings
from quorate.testing import free_port, simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from tests.nightly import first

SEEDS = first(1, range(50))
Record = Callable[[str, object], None]


def shop(seed: int, broken: int = 1, good_jobs: int = 0, **options: Any) -> Scheduler:
    """The first `broken` workers fail `export` at once, after they have started `good_jobs` jobs.
    Odd seeds vary the run times."""
    app, rng = Scheduler(name="shop"), Random(seed)
    names = [f"worker{number + 1}" for number in range(broken)]
    starts = count()

    async def work() -> None:
        await asyncio.sleep(rng.uniform(5, 15) if seed % 2 else 10)

    @app.task(**options)
    async def export() -> None:
        if PROCESS.get().name in names and next(starts) >= good_jobs:
            raise OSError(errno.ENOSPC, "No space left on device")
        await work()

    @app.task()
    async def notify() -> None:
        await work()

    return app


async def submit(app: Scheduler, seed: int, tasks: list[str]) -> None:
    """Submits all jobs at once, or for every third seed one by one."""
    if seed % 3 == 2:
        for task in tasks:
            await app.submit(task)
    else:
        await asyncio.gather(*map(app.submit, tasks))


def statuses(world: Any) -> Counter[str]:
    return Counter(job.status for job in world.jobs)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("workers", [2, 4, 10])
async def test_the_healthy_workers_run_the_backlog(
    seed: int, workers: int, record_property: Record
) -> None:
    app = shop(seed)
    async with simulated(app, seed=seed, workers=workers, slots=8) as world:
        began = world.now
        await submit(app, seed, ["export"] * 400)
        while not (notices := await app.client.problems.list(notices=True)):
            assert (world.now - began).total_seconds() < 30
            await world.run(1)
        record_property("notice_s", (world.now - began).total_seconds())
        assert [each.kind for each in notices] == ["worker_resting"]
        assert "(worker1) backs off from task export" in notices[0].text
        assert "(OSError)" in notices[0].text
        assert not await app.client.problems.list()
        await world.settle()
    assert statuses(world) == {"completed": 400}


@pytest.mark.parametrize("seed", SEEDS)
async def test_few_jobs_without_retries_die(seed: int, record_property: Record) -> None:
    app = shop(seed, max_retries=0)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        await submit(app, seed, ["export"] * 300)
        await world.settle()
    record_property("dead", statuses(world)["failed"])
    assert statuses(world)["failed"] <= 25


@pytest.mark.parametrize("seed", first(1, sorted(range(50), key=lambda seed: seed != 1)))
async def test_a_worker_breaks_while_it_runs_jobs(seed: int) -> None:
    app = shop(seed, good_jobs=16)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        await submit(app, seed, ["export"] * 200)
        await world.settle()
    assert statuses(world) == {"completed": 200}


@pytest.mark.parametrize("seed", first(1, range(10)))
@pytest.mark.parametrize("trouble", first(1, ["outage", "bad_inputs", "recovery"]))
async def test_a_worker_breaks_after_earlier_failures(seed: int, trouble: str) -> None:
    app, rng = Scheduler(name="shop"), Random(seed)
    bad_inputs = range(100, 112) if trouble == "bad_inputs" else range(0)
    broken = set[str]()

    @app.task()
    async def export(number: int) -> None:
        if number in bad_inputs or PROCESS.get().name in broken:
            await asyncio.sleep(0.01)
            raise OSError
        await asyncio.sleep(rng.uniform(7, 13))

    async with simulated(app, seed=seed, nodes=1, workers=4, slots=8) as world:
        await export.submit_many(range(400))
        await world.run(10)
        if trouble != "bad_inputs":
            broken.update(f"worker{n + 1}" for n in range(4 if trouble == "outage" else 1))
        await world.run(2)
        broken.clear()
        await world.run(43)
        broken.add("worker1")
        await world.settle()
    assert statuses(world)["completed"] == 400 - len(bad_inputs)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_steady_load(seed: int) -> None:
    app, rng = shop(seed), Random(seed)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        for _ in range(400):
            await app.submit("export")
            await world.run(rng.expovariate(0.9 * 32 / 10))
        await world.settle()
    assert statuses(world) == {"completed": 400}


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_worker_fails_one_of_its_two_tasks(seed: int) -> None:
    app = shop(seed)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        await submit(app, seed, ["export", "notify"] * 200)
        await world.settle()
    assert statuses(world) == {"completed": 400}


@pytest.mark.parametrize("seed", first(1, range(10)))
async def test_three_of_four_workers_are_broken(seed: int) -> None:
    app = shop(seed, broken=3)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        await submit(app, seed, ["export"] * 400)
        await world.settle()
    assert statuses(world) == {"completed": 400}


@pytest.mark.parametrize("seed", first(1, range(10)))
async def test_a_new_leader_learns_the_rest_again(seed: int) -> None:
    app = shop(seed)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        await submit(app, seed, ["export"] * 400)
        await world.run(25)
        world.kill_leader()
        await world.settle()
    assert statuses(world) == {"completed": 400}


@pytest.mark.parametrize("seed", first(1, range(10)))
async def test_a_rare_task_leaves_the_largest_worker(seed: int) -> None:
    app = shop(seed)
    async with simulated(app, seed=seed, workers=4, slots=8) as world:
        sessions = world.cluster.leader().registry.sessions
        for row in world.cluster.leader().raft.state.tables.workers.values():
            if row.spec.name != "worker1":
                sessions[row.id].credit -= 4
        for _ in range(20):
            await app.submit("export")
            for _ in range(6):
                await app.submit("notify")
                await world.run(1.6)
        await world.settle()
    assert statuses(world) == {"completed": 140}
    assert {job.attempt for job in world.jobs} == {1, 2}


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("seconds", [0, 100])
async def test_a_batch_call_counts_once(tmp_path: Path, protocol: str, seconds: float) -> None:
    app = Scheduler(name="shop")
    calls: list[int] = []

    @app.task(batch=Batch(size=8, wait=1), max_retries=0, timeout=3)
    async def store(rows: list[int]) -> None:
        calls.append(len(rows))
        await asyncio.sleep(seconds)
        raise OSError

    http, raft = (f"127.0.0.1:{free_port()}" for _ in range(2))
    settings = Settings(http=http, listen=raft, data=tmp_path, fsync=False)
    app.use_nodes(f"http://{http}")
    async with Node(settings) as node, Worker(app, slots=16, protocol=protocol):
        jobs = await asyncio.gather(*map(store.submit, range(16)))
        await asyncio.gather(*(job.result() for job in jobs), return_exceptions=True)
        await app.close()
        (worker_id,) = node.registry.sessions
        assert sum(calls) == 16
        streak = node.registry.rests.streak_of(("default", "store"), worker_id)
        assert streak.failures == len(calls)


KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "one_retry": {"max_retries": 1},
    "no_retry": {"max_retries": 0},
    "non_retryable": {"non_retryable": (ValueError, ConnectionError)},
    "durable": {},
    "breaker": {"breaker": 5},
}


async def run_backlog(
    seed: int,
    jobs: list[tuple[int, bool]],
    kinds: list[str],
    fails_after: float = 0.5,
    broken_tasks: int = 100,
    interval: float = 0,
) -> tuple[Counter[str], float]:
    """Runs jobs, given as a task's number and whether the input is bad, on three workers. The first
    worker fails the first `broken_tasks` tasks. Returns the outcomes of the good jobs, and the
    seconds that all jobs took. Jobs of other tasks than the first arrive at the `interval`."""
    app = Scheduler(name="shop")
    outcomes = Counter[str]()

    async def work(task: int, is_bad: bool) -> None:
        worker = PROCESS.get().name
        if is_bad or (worker == "worker1" and task < broken_tasks):
            await asyncio.sleep(fails_after)
            raise ValueError if is_bad else ConnectionError
        await asyncio.sleep(2)
        outcomes[worker] += 1

    async def durable(task: int, is_bad: bool, ctx: Context) -> None:
        await ctx.run("work", work, task, is_bad)

    tasks = [
        app.task(name=f"task{number}", **KINDS[kind])(durable if kind == "durable" else work)
        for number, kind in enumerate(kinds)
    ]
    async with simulated(app, seed=seed, nodes=1, workers=3, slots=4) as world:
        began = world.now
        for task, group in groupby(jobs, key=itemgetter(0)):
            if interval and task:
                for job in group:
                    await world.run(interval)
                    await tasks[task].submit(*job)
            else:
                await app.submit_many([tasks[task].job(*job) for job in group])
        await world.settle()
        seconds = (world.now - began).total_seconds()
    outcomes["dead"] = sum(not is_bad for _, is_bad in jobs) - outcomes.total()
    return outcomes, seconds


def backlog_and_others(tasks: int) -> list[tuple[int, bool]]:
    return [(0, False)] * 150 + [(1 + number % tasks, False) for number in range(30)]


@pytest.mark.parametrize(("tasks", "interval"), [(1, 0), (15, 0.5)])
async def test_a_resting_worker_fails_the_tasks_behind_the_backlog(
    tasks: int, interval: float
) -> None:
    jobs = backlog_and_others(tasks)
    outcomes, _ = await run_backlog(0, jobs, ["plain"] * (tasks + 1), interval=interval)
    assert not outcomes["dead"]


@pytest.mark.parametrize(("tasks", "interval"), [(15, 0.5), (1, 0)])
@pytest.mark.parametrize("kind", ["no_retry", "non_retryable", "durable"])
async def test_only_probes_die_behind_the_backlog(kind: str, tasks: int, interval: float) -> None:
    jobs = backlog_and_others(tasks)
    outcomes, _ = await run_backlog(0, jobs, ["plain"] + [kind] * tasks, interval=interval)
    assert outcomes["dead"] <= 4


async def test_a_resting_worker_opens_no_breaker_of_another_task() -> None:
    jobs = [(0, False)] * 150 + backlog_and_others(1)
    outcomes, seconds = await run_backlog(0, jobs, ["plain", "breaker"])
    _, seconds_without_breaker = await run_backlog(0, jobs, ["plain", "plain"])
    assert not outcomes["dead"]
    assert seconds < 1.05 * seconds_without_breaker


@pytest.mark.parametrize("kind", ["no_retry", "durable"])
async def test_a_worker_that_fails_one_task_runs_the_jobs_behind_the_backlog(kind: str) -> None:
    """The backlog lasts for 38 seconds, in which four slots can run 76 jobs."""
    jobs = [(0, False)] * 150 + [(1 + number % 2, False) for number in range(64)]
    outcomes, _ = await run_backlog(0, jobs, ["plain", kind, kind], broken_tasks=1)
    assert outcomes["worker1"] >= 60
    assert not outcomes["dead"]


async def test_parents_that_wait_get_their_children_during_a_rest() -> None:
    app = shop(0)

    @app.task()
    async def parent() -> None:
        await (await app.submit("notify")).result()

    async with simulated(app, nodes=1, workers=2, slots=4) as world:
        await submit(app, 0, ["export"] * 20 + ["parent"] * 6)
        await world.settle()
    assert statuses(world) == {"completed": 32}


@pytest.mark.parametrize("seed", first(2, range(50)))
async def test_rests_add_no_dead_letters(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other run has neither rests nor last tries that wait."""
    rng = Random(seed)
    kinds = [rng.choice(["plain", "one_retry"])]
    kinds += rng.choices([*KINDS], k=rng.choice([1, 3, 19]))
    tasks = [0] * rng.choice([10, 60, 150])
    tasks += [rng.randrange(1, len(kinds)) for _ in range(rng.choice([5, 30, 60]))]
    if rng.random() < 0.3:
        rng.shuffle(tasks)
    bad_share = rng.choice([0, 0.05, 0.3])
    jobs = [(task, rng.random() < bad_share) for task in tasks]
    fails_after = rng.choice([0.01, 0.5, 2])
    with_rests, _ = await run_backlog(seed, jobs, kinds, fails_after)
    monkeypatch.setattr(WorkerRests, "note_failures", lambda *_: None)
    monkeypatch.setattr(WorkerRests, "note_failed_step", lambda *_: None)
    monkeypatch.setattr(DispatchPools, "is_any_taking_jobs", lambda *_: False)
    without_rests, _ = await run_backlog(seed, jobs, kinds, fails_after)
    assert with_rests["dead"] <= without_rests["dead"]
