"""Simulates three days, requests forecasts on the last, and compares them with what happens:
`python -m chaos.forecast`. Some workers leave at the second forecast, which is told so as with
`--workers`. Fails if a predicted end is off by more than both a tenth of the actual wait and five
minutes.
"""

import argparse
import asyncio
import sys
import time

from chaos.forecast.bank import Bank
from chaos.forecast.day import DAY_S, HOUR_S, MIDNIGHT_MS, Day
from chaos.forecast.lab import Lab
from chaos.forecast.shop import Shop
from chaos.forecast.studio import Studio
from chaos.sim.harness import simulated_cluster
from chaos.sim.snapshot_storage import SnapshotStorage
from cluster.actors.alerts import evaluator
from cluster.actors.time import time_corrector
from cluster.actors.workers import failure_detector
from cluster.insight.forecast.forked_forecast_runner import ForecastParameters, compute_forecast
from cluster.insight.forecast.results_and_slot_search import ForecastResult
from cluster.insight.forecast.worker_pools import RequestedSize
from cluster.machine.stored.jobs import lifecycle
from cluster.services.schedules import task_defaults_sync
from quorate.testing.simulation.cluster import Cluster

DAYS = {"office": Day, "shop": Shop, "studio": Studio, "bank": Bank, "lab": Lab}
TODAY_S = 2 * DAY_S
WRONG_MAX, WRONG_S = 0.1, 300
LOOK_S = 30
SOON_S = 900  # Predicted ends that are this close are not checked.

Ends = dict[str, float]  # End times by name, in seconds since the simulation started.


def expected(told: ForecastResult) -> Ends:
    """Return the predicted end time of each queue's backlog, workflow and scheduled run."""
    found = {
        f"queue {each.queue}": each.empty_ms
        for each in told.queues
        if each.waiting and each.empty_ms is not None
    }
    found.update(
        (f"{each.what} {each.name}", each.end_ms) for each in told.runs if each.end_ms is not None
    )
    return {name: (at_ms - MIDNIGHT_MS) / 1000 for name, at_ms in found.items()}


async def watch(day: Day, wanted: Ends, until_s: float) -> Ends:
    """Return the actual end times of the items in `wanted` that end before `until_s`."""
    found: Ends = {}
    tables = day.node.raft.state.tables
    # For a schedule, watch its current run, or its next run if none is in progress.
    running = {
        name: row.last_job_id if row.last_job_id in tables.jobs else 0
        for name, row in tables.schedules.items()
    }
    begun = {name: row.run_count for name, row in tables.schedules.items()}
    while day.loop.time() < until_s and len(found) < len(wanted):
        await asyncio.sleep(LOOK_S)
        for name in wanted.keys() - found.keys():
            kind, _, subject = name.partition(" ")
            if kind == "queue":
                is_over = not tables.queues[subject].ready
            elif kind == "workflow":
                flows = [f for f in tables.workflows.by_id.values() if f.state == lifecycle.RUNNING]
                is_over = not flows
            else:
                row, job_id = tables.schedules[subject], running[subject]
                is_next = row.run_count > begun[subject] and row.last_job_id not in tables.jobs
                is_over = job_id not in tables.jobs if job_id else is_next
            if is_over:
                found[name] = day.loop.time()
    return found


async def compare(cluster: Cluster[SnapshotStorage], kind: type[Day], seed: int) -> bool:
    day = kind(cluster, seed)
    there = day.asked[0][1]
    await day.begin(there)
    await day.live(TODAY_S)
    users = asyncio.create_task(day.live(TODAY_S + DAY_S))
    is_right = True
    for place, (hour, workers) in enumerate(day.asked):
        await asyncio.sleep(TODAY_S + hour * HOUR_S - day.loop.time())
        wanted = (RequestedSize("", workers),) if workers < there else ()
        begun_s, raft = time.process_time(), day.node.raft
        told = compute_forecast(
            raft.state, day.past(), raft.now_ms, ForecastParameters(12 * HOUR_S * 1_000, wanted)
        )
        took_s = time.process_time() - begun_s
        print(f"{hour}:00, {workers} workers, made in {took_s:.2f} s", flush=True)
        for worker in day.workers[workers:]:
            await day.node.process.spawn(worker.leave())
        # Check a forecast only until the next one, because it does not know that workers will
        # leave.
        until_h = 24 if day.asked[place] == day.asked[-1] else day.asked[place + 1][0]
        until_s = TODAY_S + until_h * HOUR_S - LOOK_S
        from_s = day.loop.time()
        said = {n: at_s for n, at_s in expected(told).items() if at_s - from_s > SOON_S}
        # Skip predictions whose tolerance reaches past the end of the observation.
        reach_s = (until_s - from_s) / (1 + WRONG_MAX)
        said = {name: at_s for name, at_s in said.items() if at_s - from_s < reach_s}
        latest = {
            f"{each.what} {each.name}": (each.late_ms - MIDNIGHT_MS) / 1000
            for each in told.runs
            if each.late_ms is not None
        }
        is_right &= judge(said, await watch(day, said, until_s), from_s, latest)
    if users.done():
        await users  # Raises the task's exception.
    users.cancel()
    day.close()
    return is_right


def judge(said: Ends, real: Ends, from_s: float, latest: Ends) -> bool:
    """Print and check the errors. `latest` has the 90th percentile ends, where predicted."""
    is_right = bool(said)
    for name, at_s in sorted(said.items()):
        if name not in real:
            print(f"  {name:20} {clock(at_s)}, but it was not over")
            is_right = False
            continue
        wrong_s = abs(at_s - real[name])
        wrong = wrong_s / (real[name] - from_s)
        by_s = latest.get(name)
        sure = (
            "" if by_s is None else f" ({'by' if real[name] <= by_s else 'NOT by'} {clock(by_s)})"
        )
        print(f"  {name:20} {clock(at_s)}{sure}, really {clock(real[name])}: {wrong:.1%} wrong")
        is_right &= wrong <= WRONG_MAX or wrong_s <= WRONG_S
    return is_right


def clock(at_s: float) -> str:
    hours, seconds = divmod(int(at_s) % DAY_S, HOUR_S)
    return f"{hours:02}:{seconds // 60:02}"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.forecast", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--day", choices=sorted(DAYS), default="office")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    # Nothing fails here, and the actors' periodic checks would take most of the time.
    failure_detector.CHECK_S = LOOK_S
    time_corrector.CHECK_INTERVAL_S = evaluator.CHECK_INTERVAL_S = task_defaults_sync.POLL_S = (
        HOUR_S
    )
    with simulated_cluster(MIDNIGHT_MS) as cluster:
        is_right = cluster.loop.run_until_complete(
            compare(cluster, DAYS[options.day], options.seed)
        )
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
