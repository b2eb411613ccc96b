"""Checks locks, cancellations and deploys while jobs wait for a long time.

    python -m chaos.long_waits --seeds 200        # in virtual time
    python -m chaos.long_waits --seed 17 --story  # one seed, with its plan, events and logs
    python -m chaos.long_waits --real-faults 30   # on three real nodes and two real workers

The exit code is 1 after a violation. A real run then keeps its folder, with the ledger and logs.
"""

import argparse
import asyncio
import logging
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from chaos.long_waits.live import run_campaign
from chaos.long_waits.simulation import simulate


def _print_counts(counts: Counter[str]) -> None:
    print(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))


def _run_simulations(seeds: range, tells_story: bool) -> bool:
    counts = Counter[str]()
    failed = []
    for seed in seeds:
        workload, world = asyncio.run(simulate(seed))
        counts += workload.counts
        if tells_story:
            print(*workload.plan, *world.story, sep="\n")
        if workload.violations:
            failed.append(seed)
            print(f"seed {seed}", *workload.violations, sep="\n  ", flush=True)
    _print_counts(counts)
    print(f"{len(failed)} of {len(seeds)} seeds failed", *failed)
    return not failed


def _run_on_processes(seed: int, faults: int) -> bool:
    folder = Path(tempfile.mkdtemp(prefix="quorate-long-waits-"))
    print(f"The ledger and the logs are in {folder}.")
    campaign = asyncio.run(run_campaign(seed, faults, folder))
    _print_counts(campaign.counts)
    for violation in campaign.violations:
        print(violation)
    print(f"{len(campaign.violations)} violations after {campaign.fault_count} faults")
    if not campaign.violations:
        shutil.rmtree(folder)
    return not campaign.violations


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.long_waits",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds are simulated")
    parser.add_argument("--story", action="store_true", help="print the events of a simulation")
    parser.add_argument("--real-faults", type=int, help="inject so many faults into real processes")
    options = parser.parse_args()
    if not options.story:
        logging.disable()  # Tasks fail and wait on purpose.
    if options.real_faults is not None:
        return int(not _run_on_processes(options.seed, options.real_faults))
    seeds = range(options.seed, options.seed + options.seeds)
    return int(not _run_simulations(seeds, options.story))


if __name__ == "__main__":
    sys.exit(main())
