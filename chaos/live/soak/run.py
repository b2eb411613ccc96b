"""Runs the cluster, the load and the faults of a soak, and records samples."""

import argparse
import asyncio
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import chain, count
from math import ceil
from pathlib import Path

from chaos.live.availability.faults import Ill
from chaos.live.availability.load import Load
from chaos.live.availability.measure import PATIENCE_S, SLOTS, WAITING_JOBS, Rig
from chaos.live.faults import STRIKES, Field, follower, kill, on, pause, restart
from chaos.live.judge.totals import outcome
from chaos.live.processes import Child, LocalCluster, NodeChild
from chaos.live.scenario import ClusterPart
from chaos.live.soak import orders
from chaos.live.soak.deploy import deploy
from chaos.live.soak.latency import Latency, latencies, latency_file
from chaos.live.soak.orders import Orders, Period
from chaos.live.soak.sample import of_process, take, write_head, write_row
from chaos.live.soak.verdict import LASTING_NODE, LASTING_WORKER
from chaos.live.testbed import RUNS, arena
from quorate.contrib.drill import worker_attempt_log as journal

# Keys, finished jobs and the old log expire early in the warm-up.
FLAGS = [
    "--idempotency-ttl-seconds=180",
    f"--history-retention-days={2 / (24 * 60)}",
    f"--past-hours={2 / 60}",
]
# On a busy machine, short timeouts cause elections and retries that keep the cluster overloaded.
PATIENT_FLAGS = ["--election-min-ms=1000", "--election-max-ms=1500"]
ANSWER_S = 5.0
POLL_S = 0.25
APP = "chaos.live.programs.soak_tasks:app"
EFFECTS = "effects"  # the file in which the functions record their side effects
FAULTS_SHOWN = 20
COUNTED_RATE_PER_MB = 1_000  # At this rate, the journal grows by about 1 MiB a minute.
COUNTED_SLOTS = 1_000
BATCHES_WAITING = 20  # a smaller backlog counts as healthy
BATCHES_AHEAD = 10  # a larger backlog pauses the clients
WATCH_S = 0.1


async def another(field: Field) -> list[NodeChild]:
    others = [node for node in field.cluster.nodes if node.name != LASTING_NODE]
    return [field.rng.choice(others)]


async def another_worker(field: Field) -> list[Child]:
    others = [worker for worker in field.cluster.workers if worker.name != LASTING_WORKER]
    return [field.rng.choice(others)]


ILLS = {
    "deploy": Ill("", partial(deploy, count(1)), 0.0),
    "worker killed": Ill("", on(another_worker, kill.die), 1.0),
    "worker stalled": Ill("", STRIKES["worker_stalled"], 12.0),
    "leader paused": Ill("", STRIKES["pause_leader"], 3.0),
    "follower paused": Ill("", on(follower, pause.sleep), 5.0),
    "leadership handed over": Ill("", STRIKES["transfer"], 0.5),
    "disk of the leader slow": Ill("", STRIKES["disk_slow_leader"], 5.0),
    "another node killed": Ill("", on(another, kill.die), 2.0),
    "another node restarted": Ill("", on(another, restart.again), 2.0),
}


async def soak(arguments: argparse.Namespace, folder: Path) -> list[str]:
    """Writes samples to the CSV file, and returns the violations other than growth."""
    slots = COUNTED_SLOTS if arguments.counted else SLOTS
    snapshot_mb = ceil(arguments.rate / COUNTED_RATE_PER_MB) if arguments.counted else 1
    flags = [*FLAGS, *PATIENT_FLAGS, "--snapshot-journal-mb", str(snapshot_mb)]
    (folder / EFFECTS).touch()
    env = {"FUNCTIONS_BOOK": str(folder / EFFECTS)}
    async with arena(ClusterPart(workers=0), folder, arguments.seed, flags, env) as (field, asker):
        cluster = field.cluster
        cluster.poll_s = POLL_S
        for name in (LASTING_WORKER, "w2"):
            await cluster.worker(name, APP, slots=slots, flags=["--protocol", "stream"])
        await ILLS["deploy"].strike(field, 0.0)
        load = Load(
            asker, arguments.rate, arguments.batch, is_counted=arguments.counted, answer_s=ANSWER_S
        )
        customers = Orders(asker, arguments.seed)
        began_s = time.monotonic()
        load.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(customers.place(arguments.functions, arguments.minutes * 60))
            holding = group.create_task(_hold_back(cluster, load, BATCHES_AHEAD * arguments.batch))
            sampling = group.create_task(_sample(cluster, arguments.csv, arguments.sample_every))
            strikes = await _strike(field, load, arguments)
            sampling.cancel()  # The shrinking population of functions would hide growth.
            holding.cancel()
            rate = load.acknowledged / (time.monotonic() - began_s)
            await load.stop()
        with suppress(TimeoutError):  # The checks below name what has not ended.
            await cluster.finished(2 * orders.SLEEP_S[1] + PATIENCE_S)
        counts = await cluster.jobs()
        children = [*cluster.nodes, *cluster.workers]
        faults = [f"{child.name} has exited" for child in children if not child.is_running]
    print("faults:", ", ".join(f"{name} {len(each)}" for name, each in sorted(strikes.items())))
    cancelled = sum(map(orders.is_cancelled, range(customers.count)))
    completed = counts["completed"] - (customers.count - cancelled)
    told = f"{load.acknowledged} jobs acknowledged ({rate:.0f}/s), {completed} completed"
    if arguments.counted:
        lost, doubled = max(load.acknowledged - completed, 0), max(completed - load.acknowledged, 0)
    else:
        load.told.runs = journal.read(folder / RUNS)
        lost, doubled, again = outcome(load.told, completed)
        told += f", {again} ran again"
    print(f"{told}, {lost} lost, {doubled} doubled")
    if lost or doubled:
        faults.append(f"{lost} jobs lost, {doubled} duplicated")
    if counts["cancelled"] != cancelled or counts["pending"] + counts["running"] + counts["failed"]:
        faults.append(f"{cancelled} jobs should be cancelled and the others completed: {counts}")
    effects = (folder / EFFECTS).read_text().splitlines()
    losses = strikes["worker killed"] + strikes["worker stalled"]
    wrong = orders.faults(customers.count, effects, losses)
    print(f"{customers.count} functions, {cancelled} cancelled, {len(wrong)} with wrong effects")
    _save(latencies(load.told, began_s, [*chain(*strikes.values())]), latency_file(arguments.csv))
    return faults + wrong[:FAULTS_SHOWN]


def _save(windows: list[Latency], csv: Path) -> None:
    with csv.open("w", newline="") as file:
        write_head(file, Latency)
        for window in windows:
            write_row(file, window)


async def _hold_back(cluster: LocalCluster, load: Load, ahead_jobs: int) -> None:
    """Pauses the clients while the backlog is large, so a busy machine only lowers the rate."""
    while True:
        with suppress(TimeoutError):
            waiting_jobs = (await cluster.get("/v1/stats"))["queue_length"]
            load.is_held_back = waiting_jobs > max(ahead_jobs, WAITING_JOBS)
        await asyncio.sleep(WATCH_S)


async def _sample(cluster: LocalCluster, csv: Path, every_s: float) -> None:
    begun_s = time.monotonic()
    (worker,) = (each for each in cluster.workers if each.name == LASTING_WORKER)
    with csv.open("w", newline="") as file:
        write_head(file)
        for tick in range(1, 1 << 40):
            await asyncio.sleep(begun_s + tick * every_s - time.monotonic())
            write_row(file, of_process(worker, time.monotonic() - begun_s))
            for node in cluster.nodes:
                sample = await take(cluster, node, time.monotonic() - begun_s)
                if sample is not None:
                    write_row(file, sample)


async def _strike(
    field: Field, load: Load, arguments: argparse.Namespace
) -> dict[str, list[Period]]:
    """Injects all kinds of faults in shuffled rounds until the time is up. Returns the periods of
    each kind, from the injection to the recovery."""
    strikes: dict[str, list[Period]] = defaultdict(list)
    waiting_jobs = max(WAITING_JOBS, BATCHES_WAITING * arguments.batch)
    until_s = time.monotonic() + arguments.minutes * 60
    queue: list[str] = []
    while time.monotonic() + arguments.fault_every < until_s:
        queue = queue or field.rng.sample(sorted(ILLS), len(ILLS))
        name = queue.pop()
        next_s = time.monotonic() + arguments.fault_every
        rig = Rig(field, load, ILLS[name], waiting_jobs)
        await rig.strike()
        strikes[name] += rig.windows_s
        print(f"{time.strftime('%X')} recovered from: {name}", flush=True)
        await asyncio.sleep(next_s - time.monotonic())
    await asyncio.sleep(until_s - time.monotonic())
    return strikes
