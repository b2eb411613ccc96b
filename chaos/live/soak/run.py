"""Runs the cluster, the load and the faults of a soak, and records samples."""

import argparse
import asyncio
import time
from collections import Counter
from contextlib import suppress
from math import ceil
from pathlib import Path

from chaos.live.availability.faults import Ill
from chaos.live.availability.load import Load
from chaos.live.availability.measure import SLOTS, WAITING_JOBS, Rig
from chaos.live.faults import STRIKES, Field, follower, kill, on, pause, restart
from chaos.live.judge.totals import outcome
from chaos.live.processes import LocalCluster, NodeChild
from chaos.live.scenario import ClusterPart
from chaos.live.soak.sample import take, write_head, write_row
from chaos.live.testbed import RUNS, arena
from quorate.contrib.drill import worker_attempt_log as journal

# Keys expire and snapshots are taken often enough for both to be steady after a minute.
FLAGS = ["--idempotency-ttl-seconds", "60"]
COUNTED_RATE_PER_MB = 1_000  # At this rate, the journal grows by about 1 MiB a minute.
COUNTED_SLOTS = 1_000
BATCHES_WAITING = 20  # a smaller backlog counts as healthy
BATCHES_AHEAD = 10  # a larger backlog pauses the clients
WATCH_S = 0.1
ONE_LIFE = "n1"  # never killed, so that one process is sampled for the whole run


async def another(field: Field) -> list[NodeChild]:
    others = [node for node in field.cluster.nodes if node.name != ONE_LIFE]
    return [field.rng.choice(others)]


ILLS = {
    "worker killed": Ill("", STRIKES["worker_killed"], 1.0),
    "worker stalled": Ill("", STRIKES["worker_stalled"], 12.0),
    "leader paused": Ill("", STRIKES["pause_leader"], 2.0),
    "follower paused": Ill("", on(follower, pause.sleep), 5.0),
    "leadership handed over": Ill("", STRIKES["transfer"], 0.5),
    "disk of the leader slow": Ill("", STRIKES["disk_slow_leader"], 5.0),
    "another node killed": Ill("", on(another, kill.die), 2.0),
    "another node restarted": Ill("", on(another, restart.again), 2.0),
}


async def soak(arguments: argparse.Namespace, folder: Path) -> list[str]:
    """Writes samples to the CSV file, and returns the violations other than growth."""
    slots = COUNTED_SLOTS if arguments.counted else SLOTS
    part = ClusterPart(slots=slots, protocols=("stream",))
    snapshot_mb = ceil(arguments.rate / COUNTED_RATE_PER_MB) if arguments.counted else 1
    flags = [*FLAGS, "--snapshot-journal-mb", str(snapshot_mb)]
    async with arena(part, folder, arguments.seed, flags) as (field, asker):
        cluster = field.cluster
        load = Load(asker, arguments.rate, arguments.batch, is_counted=arguments.counted)
        began_s = time.monotonic()
        load.start()
        holding = asyncio.create_task(_hold_back(cluster, load, BATCHES_AHEAD * arguments.batch))
        sampling = asyncio.create_task(_sample(cluster, arguments.csv, arguments.sample_every))
        strikes = await _strike(field, load, arguments, sampling)
        rate = load.acknowledged / (time.monotonic() - began_s)
        completed = await Rig(field, load, ILLS["leader paused"]).finished()
        for task in (sampling, holding):
            task.cancel()
        await asyncio.wait([sampling, holding])
    print(f"{strikes.total()} faults: {', '.join(f'{n} {c}' for n, c in sorted(strikes.items()))}")
    told = f"{load.acknowledged} jobs acknowledged ({rate:.0f}/s), {completed} completed"
    if arguments.counted:
        lost, doubled = max(load.acknowledged - completed, 0), max(completed - load.acknowledged, 0)
    else:
        load.told.runs = journal.read(folder / RUNS)
        lost, doubled, again = outcome(load.told, completed)
        told += f", {again} ran again"
    print(f"{told}, {lost} lost, {doubled} doubled")
    return [f"{lost} jobs lost, {doubled} duplicated; see {folder}"] if lost or doubled else []


async def _hold_back(cluster: LocalCluster, load: Load, ahead_jobs: int) -> None:
    """Pauses the clients while the backlog is large, so a busy machine only lowers the rate."""
    while True:
        with suppress(TimeoutError):
            waiting_jobs = (await cluster.jobs())["pending"]
            load.is_held_back = waiting_jobs > max(ahead_jobs, WAITING_JOBS)
        await asyncio.sleep(WATCH_S)


async def _sample(cluster: LocalCluster, csv: Path, every_s: float) -> None:
    begun_s = time.monotonic()
    with csv.open("w", newline="") as file:
        write_head(file)
        for tick in range(1, 1 << 40):
            await asyncio.sleep(begun_s + tick * every_s - time.monotonic())
            for node in cluster.nodes:
                sample = await take(cluster, node, time.monotonic() - begun_s)
                if sample is not None:
                    write_row(file, sample)


async def _strike(
    field: Field, load: Load, arguments: argparse.Namespace, sampling: asyncio.Task[None]
) -> Counter[str]:
    """Injects all kinds of faults in shuffled rounds until the time is up."""
    strikes: Counter[str] = Counter()
    waiting_jobs = max(WAITING_JOBS, BATCHES_WAITING * arguments.batch)
    until_s = time.monotonic() + arguments.minutes * 60
    queue: list[str] = []
    while time.monotonic() + arguments.fault_every < until_s:
        queue = queue or field.rng.sample(sorted(ILLS), len(ILLS))
        name = queue.pop()
        next_s = time.monotonic() + arguments.fault_every
        await Rig(field, load, ILLS[name], waiting_jobs).strike()
        strikes[name] += 1
        if sampling.done():
            sampling.result()
        await asyncio.sleep(next_s - time.monotonic())
    await asyncio.sleep(until_s - time.monotonic())
    return strikes
