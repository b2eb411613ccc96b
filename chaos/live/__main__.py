"""Runs fault scenarios on real processes under load, and checks the recorded history.

    python -m chaos.live --list
    python -m chaos.live --scenario crashes --minutes 5 --seed 7
    python -m chaos.live --scenario processes --faults 500
    python -m chaos.live --scenario all --minutes 60 --log night.jsonl

The seed determines the faults and requests, but not their exact timing. After a failure, the folder
with the data and all logs is kept. `all` runs each scenario in turn for a minute, until `--minutes`
have passed. Given the log of an earlier run, it resumes that run.
"""

import argparse
import asyncio
import contextlib
import shutil
import signal
import sys
import tempfile
from math import inf
from pathlib import Path

from chaos.live.campaign import SLICE_S, Night, OtherBuildError, is_clean, verdict_of
from chaos.live.programs.mutants import MUTANTS
from chaos.live.runner import run
from chaos.live.scenario import load, names
from chaos.live.testbed import NotPossibleError

NOTHING_RAN = 3  # exit code: neither clean nor failed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--scenario", default="everything", help="a scenario's name, or all")
    parser.add_argument("--minutes", type=float, default=1.0, help="how long to inject faults")
    parser.add_argument("--faults", type=int, help="inject this many faults; overrides --minutes")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, help="for data and logs (default: temporary)")
    parser.add_argument("--log", type=Path, help="with all: the results file, used to resume")
    parser.add_argument("--slice", type=float, help=f"with all: seconds per scenario ({SLICE_S:g})")
    parser.add_argument(
        "--mutant",
        default="",
        choices=["", *MUTANTS],
        help="plant a bug that the scenario must detect",
    )
    parser.add_argument("--list", action="store_true", help="list the scenarios and exit")
    arguments = parser.parse_args()
    if complaint := _complaint(arguments):
        parser.error(complaint)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up child processes
    if arguments.list:
        for name in names():
            print(f"{name:12} {load(name).about}")
        return 0
    if arguments.scenario not in ("all", *names()):
        parser.error(f"no scenario {arguments.scenario!r}; there are all, {', '.join(names())}")
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="quorate-chaos-"))
    code = 0
    try:
        clean = _all(arguments, folder) if arguments.scenario == "all" else _one(arguments, folder)
    except (NotPossibleError, OtherBuildError) as error:
        print(f"NOTHING RAN: {error}", flush=True)
        code = NOTHING_RAN
    else:
        if not clean:
            print(f"FAILED; logs and data: {folder}")
            return 1
    if arguments.folder is None:
        shutil.rmtree(folder)
    return code


def _complaint(arguments: argparse.Namespace) -> str:
    """Returns an error for arguments that would do nothing and so look like a clean run."""
    is_all = arguments.scenario == "all"
    slice_s = SLICE_S if arguments.slice is None else arguments.slice
    if arguments.minutes <= 0 or slice_s <= 0:
        return "--minutes and --slice must be more than 0"
    if is_all and arguments.mutant:
        return "--mutant is for one scenario, not for all"
    if not is_all and (arguments.log is not None or arguments.slice is not None):
        return "--log and --slice are for --scenario all"
    if arguments.faults is not None and (is_all or arguments.faults < 1):
        return "--faults takes a number above 0, for one scenario"
    return ""


def _one(arguments: argparse.Namespace, folder: Path) -> bool:
    scenario = load(arguments.scenario)
    print(f"{scenario.name}: {scenario.about}", flush=True)
    seconds, faults_max = arguments.minutes * 60, inf
    if arguments.faults is not None:
        seconds, faults_max = inf, arguments.faults
    verdict = asyncio.run(
        run(scenario, arguments.seed, seconds, folder, arguments.mutant, faults_max)
    )
    print(verdict, flush=True)
    return not verdict.faults


def _all(arguments: argparse.Namespace, folder: Path) -> bool:
    log = arguments.log or folder / "night.jsonl"
    night = Night(names(), arguments.seed, folder, log, arguments.slice or SLICE_S)
    with contextlib.suppress(KeyboardInterrupt):  # still report the finished runs
        night.run(arguments.minutes)
    told = night.told()
    print(verdict_of(told), flush=True)
    return is_clean(told)


if __name__ == "__main__":
    sys.exit(main())
