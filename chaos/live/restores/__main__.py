"""Destroys clusters, restores them to random points, and checks them against clients' records.

    python -m chaos.live.restores --minutes 60 --seed 7

The seed determines the load, the faults and the restore points, but not the exact timing. A round
that finds a violation keeps its folder, with the backups and all logs.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from chaos.live.restores.round import again, figures, run

SECONDS = 12.0
MOMENTS = 60


def main() -> int:
    parser = argparse.ArgumentParser("python -m chaos.live.restores", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=1, help="first round's seed; later ones add 1")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of load per round")
    parser.add_argument("--moments", type=int, default=MOMENTS, help="restore points per round")
    parser.add_argument("--again", type=Path, help="recheck the folder of an earlier round")
    arguments = parser.parse_args()
    if arguments.again:
        verdict = again(arguments.again, arguments.seed, arguments.moments)
        print(verdict)
        return int(bool(verdict.faults))
    return rounds(arguments)


def rounds(arguments: argparse.Namespace) -> int:
    """Runs rounds until the time is up, and returns the exit code."""
    until_s, seed, failed = time.monotonic() + arguments.minutes * 60, arguments.seed, 0
    counts = Counter[str]()
    while seed == arguments.seed or time.monotonic() < until_s:
        folder = Path(tempfile.mkdtemp(prefix=f"quorate-restores-{seed}-"))
        verdict = asyncio.run(run(folder, seed, arguments.seconds, arguments.moments))
        print(verdict, flush=True)
        counts += verdict.counts
        if verdict.faults:
            failed += 1
            print(f"FAILED; logs and data: {folder}", flush=True)
        else:
            shutil.rmtree(folder)
        seed += 1
    print(f"{seed - arguments.seed} rounds: {figures(counts)}")
    print(f"FAILED: {failed} rounds" if failed else "CLEAN")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
