"""Measures how the leader's CPU time per operation grows when a table is ten times larger.

`python -m bench.growth` varies the number of keys with a limit of one, of schedules, and of workers
with their own label and queue. It then varies the queues, tasks, customers and workers for a job
with each kind of requirement. The log commits immediately, without disk, followers or sockets.
`--share 0.1` uses a tenth of the sizes, which is the minimum.
"""

import argparse
import asyncio
import gc
import re
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any

from bench.dispatch_growth import REQUIREMENTS, SHAPES, Shape, Workload
from bench.micro import replay
from bench.micro.leader import Leader
from bench.placement import FAR_MS, Host
from cluster.machine.commands import FireSchedule, JobGroup, PutSchedule, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec

ROUNDS = 15
AT_ONCE = 50  # Schedules per log entry.
HOUR_MS = 3_600_000
SLOTS = 4
JOBS_PER_ROUND = 40

Costs = dict[str, list[float]]  # microseconds of each round
Subject = Callable[[int], Coroutine[Any, Any, Costs]]


@contextmanager
def timed(costs: Costs, what: str, count: int) -> Iterator[None]:
    began = time.thread_time()
    yield
    costs.setdefault(what, []).append((time.thread_time() - began) / count * 1e6)


async def keys(size: int) -> Costs:
    """Measure assign, complete and submit with `size` limit keys that each have a pending job."""
    leader, costs = await _leader(), Costs()
    await leader.proposer.propose(SetLimit("key", "customer", "", 1))
    await leader.submit_keyed(size)
    _settle()
    for turn in range(1, ROUNDS + 1):
        with timed(costs, "assign", replay.BATCH):
            leader.registry.grant(leader.worker_id, replay.BATCH)
            await leader.sink.wait_for(turn * replay.BATCH)
        ids = [*leader.registry.held_attempts(leader.worker_id)]
        with timed(costs, "complete", replay.BATCH):
            await leader.registry.complete(leader.worker_id, ids, [1] * len(ids), None, None)
        with timed(costs, "submit", replay.BATCH):
            await leader.submit_keyed(replay.BATCH)
    return costs


async def schedules(size: int) -> Costs:
    """Measure creation and launch with `size` schedules that are all due."""
    leader, costs = await _leader(), Costs()
    first_ms = leader.raft.now_ms
    for start in range(0, size, AT_ONCE):
        with timed(costs, "put", AT_ONCE):
            await leader.proposer.propose_all(
                [
                    PutSchedule(f"s{n}", replay.SPEC, b"null", "", HOUR_MS, first_ms)
                    for n in range(start, start + AT_ONCE)
                ]
            )
    costs["put"] = costs["put"][-ROUNDS:]
    _settle()
    for turn in range(ROUNDS):
        numbers = range(turn * AT_ONCE, (turn + 1) * AT_ONCE)
        with timed(costs, "launch", AT_ONCE):
            await leader.proposer.propose_all(
                [FireSchedule(f"s{n}", first_ms, first_ms + HOUR_MS) for n in numbers]
            )
    assert leader.raft.state.totals.submitted == ROUNDS * AT_ONCE
    return costs


async def workers(size: int) -> Costs:
    """Measure registration, and dispatch of one job to any worker, by label, and by queue."""
    leader, costs, hosts = await _leader(), Costs(), list[Host]()
    leader.registry.grant(leader.worker_id, 0)
    for number in range(size):
        host, name = Host(), f"h{number}"
        spec = WorkerSpec(name, SLOTS, (name, "default"), ("noop",), {"host": name})
        with timed(costs, "register", 1):
            host.id, _ = await leader.registry.register(spec, 0, [], host)
        leader.registry.sessions[host.id].seen_ms += FAR_MS
        leader.registry.grant(host.id, SLOTS)
        hosts.append(host)
    costs["register"] = costs["register"][-ROUNDS:]
    _settle()

    async def anybody(name: str) -> None:
        await leader.submit(1)

    async def label(name: str) -> None:
        wants = KeyJobs([KeySet((), Wants(requires=(("host", name),)))], [1])
        submitted = SubmitJobs([JobGroup(replay.SPEC, [b"null"])])
        leader.proposer.propose_together([(submitted, None), (wants, None)])

    async def queue(name: str) -> None:
        job = JobGroup(JobSpec("noop", name), [b"null"])
        await leader.proposer.propose(SubmitJobs([job]))

    for turn in range(ROUNDS):
        for submit in (anybody, label, queue):
            given = leader.dispatcher.assigned_total
            with timed(costs, f"a job alone, for {submit.__name__}", 1):
                await submit(f"h{turn * 7}")
                while leader.dispatcher.assigned_total == given:  # noqa: ASYNC110
                    await asyncio.sleep(0)
    assert sum(len(host.held) for host in hosts) == 3 * ROUNDS
    return costs


async def _leader() -> Leader:
    leader = Leader()
    await leader.lead()
    return leader


def _settle() -> None:
    """Exclude existing objects from garbage collection, as a node does."""
    gc.collect()
    gc.freeze()


SUBJECTS: dict[str, tuple[int, Subject]] = {
    "keys with a limit": (1_000_000, keys),
    "schedules": (100_000, schedules),
    "workers with a label and a queue of their own": (10_000, workers),
}


def measure(share: float) -> Iterator[tuple[str, str, float, float]]:
    """Yield subject, operation, and its microseconds at a tenth of the size and at full size."""
    for what, (full, subject) in SUBJECTS.items():
        size, found = int(full * share), list[Costs]()
        for count in (size // 10, size):
            with asyncio.Runner() as runner:
                found.append(runner.run(subject(count)))
            gc.unfreeze()
        for name, few in found[0].items():
            yield f"{size:,} {what}", name, _usual(few), _usual(found[1][name])


def measure_jobs(share: float, only: str = "") -> Iterator[tuple[str, str, float, float]]:
    """Do what `measure` does, for a whole job. The two sizes run in alternating rounds."""

    async def compare(few: Shape, many: Shape, requirement: str) -> Costs:
        costs = Costs()
        workloads = {"few": Workload(few, requirement), "many": Workload(many, requirement)}
        for workload in workloads.values():
            await workload.prepare()
        _settle()
        for name, workload in [*workloads.items()] * ROUNDS:
            with timed(costs, name, JOBS_PER_ROUND):
                await workload.run(JOBS_PER_ROUND)
        return costs

    for what, (full, shape_of) in SHAPES.items():
        size = int(full * share)
        for requirement in REQUIREMENTS:
            if re.search(only, f"{what}: {requirement}"):
                costs = asyncio.run(compare(shape_of(size // 10), shape_of(size), requirement))
                gc.unfreeze()
                yield f"{size:,} {what}", requirement, _usual(costs["few"]), _usual(costs["many"])


def _usual(rounds: list[float]) -> float:
    """Return the lower quartile, because other processes share the machine."""
    return sorted(rounds)[len(rounds) // 4]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=__doc__)
    parser.add_argument("--share", type=float, default=1.0)
    parser.add_argument("--jobs", help="only the jobs that match, such as 'customers: release'")
    options = parser.parse_args()
    tables = measure(options.share) if options.jobs is None else ()
    print("| among | operation | a tenth | all | ratio |\n|---|---|---|---|---|")
    for what, name, few, many in chain(tables, measure_jobs(options.share, options.jobs or "")):
        print(f"| {what} | {name} | {few:.1f} us | {many:.1f} us | {many / few:.2f} |", flush=True)


if __name__ == "__main__":
    main()
