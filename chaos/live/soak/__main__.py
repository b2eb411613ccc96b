"""Runs a cluster under steady load with a fault every 30 seconds, and samples resource usage.

    python -m chaos.live.soak --minutes 90
    python -m chaos.live.soak --minutes 60 --rate 25000 --batch 500 --counted
    python -m chaos.live.soak --judge soak.csv --plot soak.svg      # recheck saved samples

The load is plain jobs and durable functions, and one of the faults is a deploy. The soak fails if
anything grows after the warm-up (see verdict.py), if a job is lost or duplicated, or if a function
has the wrong side effects. The warm-up is the first third of the run, and retention needs about ten
minutes to become steady, so expect a run of less than 30 minutes to report growth.
"""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from chaos.live.availability.load import BATCH
from chaos.live.soak.latency import Latency, latency_file
from chaos.live.soak.plot import plot
from chaos.live.soak.run import soak
from chaos.live.soak.sample import Sample, read
from chaos.live.soak.verdict import failures, judge, judge_latency, peaks


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.soak", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--minutes", type=float, default=90.0)
    parser.add_argument("--rate", type=float, default=50.0, help="plain jobs per second")
    parser.add_argument("--functions", type=float, default=1.0, help="new functions per second")
    parser.add_argument("--batch", type=int, default=BATCH, help="jobs per request")
    parser.add_argument(
        "--counted", action="store_true",
        help="run no-op jobs and check their totals but no latency, for thousands of jobs a second",
    )  # fmt: skip
    parser.add_argument("--fault-every", type=float, default=30.0, help="seconds between faults")
    parser.add_argument("--sample-every", type=float, default=5.0, help="seconds between samples")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--csv", type=Path, default=Path("soak.csv"))
    parser.add_argument("--plot", type=Path, help="write a plot to this SVG file")
    parser.add_argument("--judge", type=Path, metavar="CSV", help="only recheck saved samples")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up child processes
    faults: list[str] = []
    if arguments.judge is None:
        folder = Path(tempfile.mkdtemp(prefix="quorate-soak-"))
        print(f"load of the machine {os.getloadavg()[0]:.1f}; data and logs: {folder}", flush=True)
        faults = asyncio.run(soak(arguments, folder))
        if not faults:
            shutil.rmtree(folder)
    csv = arguments.judge or arguments.csv
    with csv.open() as file:
        samples = read(file, Sample)
    with latency_file(csv).open() as file:
        windows = read(file, Latency)
    if arguments.plot is not None:
        arguments.plot.write_text(plot(samples))
    growths = judge(samples) + judge_latency(windows)
    print("\n".join(map(str, growths)))
    if samples:
        print(peaks(samples))
    faults += failures(growths, needs_latency=not arguments.counted)
    for fault in faults:
        print(f"FAULT: {fault}")
    print("FAILED" if faults else "FLAT")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
