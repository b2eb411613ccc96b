"""Simulates a year of a node in minutes. Fails if anything grows or the history lacks jobs.

python -m chaos.year
python -m chaos.year --jobs-per-day 3000 --days 365 --retention-days 30 --seed 7
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from chaos.year import many_queues
from chaos.year.node import FastNode
from chaos.year.sizes import Sizes, growing, kept_jobs, measured
from chaos.year.workload import DAY_MS, RUNS_A_DAY, SCHEDULES, Workload
from cluster.clock import ManualClock
from quorate.testing.simulation.virtual_time_loop import run_virtual

SAMPLES = 24  # Taken after the first retention period.


async def live(
    folder: Path, *, days: int, jobs_per_day: int, retention_days: int, seed: int, tell: bool = True
) -> list[str]:
    """Simulate `days` days, and return one sentence for each problem found."""
    clock = ManualClock()
    node = FastNode(folder, clock, retention_days * DAY_MS)
    found = many_queues.faults(node, seed)
    life = Workload(node, jobs_per_day, seed)
    warm_days = retention_days + retention_days // 8 + 4
    every = max(1, (days - warm_days) // SAMPLES)
    samples: list[Sizes] = []
    for day in range(1, days + 1):
        life.day()
        if day >= warm_days and day % every == 0:
            samples.append(measured(node))
            if tell:
                shown = ", ".join(f"{name} {size:,}" for name, size in samples[-1].items())
                print(f"day {day}: {shown}", flush=True)
    found += growing(samples)
    expected = (jobs_per_day + len(SCHEDULES) * RUNS_A_DAY) * retention_days
    if not expected * 0.9 < (kept := kept_jobs(node)) < expected * 1.2:
        found.append(f"the history has {kept:,} jobs, {expected:,} ended within its retention")
    if not life.ended["tried-once expired"] or life.ended["tried-once"]:
        found.append(f"jobs that were tried once did not expire: {dict(life.ended)}")
    node.close()
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.year", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--jobs-per-day", type=int, default=500)
    parser.add_argument("--retention-days", type=int, default=30)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    start_s = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        found = run_virtual(live(Path(folder), **vars(options)))
    for fault in found:
        print(f"FAILED: {fault}", file=sys.stderr)
    print(f"{options.days} days in {time.monotonic() - start_s:.0f} s: {len(found)} faults")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
