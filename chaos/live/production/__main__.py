"""Runs a scenario of the production rig. It needs Linux, nginx and pip's package index.

    python -m chaos.live.production deploys --count 300
    python -m chaos.live.production --release ../older-checkout deploys --minutes 5
    python -m chaos.live.production upgrade ../older-checkout
    python -m chaos.live.production upgrade ../checkout-of-the-last-release
    python -m chaos.live.production year
    python -m chaos.live.production full
    python -m chaos.live.production sick --only disk_room digest

After a failure, the exit code is 1, and the folder with the logs and the ledger is kept.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from dataclasses import fields
from math import inf
from pathlib import Path

from chaos.live.processes import ROOT
from chaos.live.production.deploys import Deploys
from chaos.live.production.full import Full
from chaos.live.production.installation import install
from chaos.live.production.nginx import find_nginx
from chaos.live.production.sick import STEPS, Sick
from chaos.live.production.upgrade import Upgrade
from chaos.live.production.year import Year
from chaos.live.testbed import NotPossibleError

FAULTS_SHOWN = 30


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def _deploys(args: argparse.Namespace) -> Deploys:
    seconds = inf if args.count else args.minutes * 60
    return Deploys(args.count or inf, seconds, args.rate, args.busy, args.seed)


def _year(args: argparse.Namespace) -> Year:
    return Year(**{each.name: getattr(args, each.name) for each in fields(Year)})


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.production",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--release", type=Path, default=ROOT, help="the checkout to install")
    scenarios = parser.add_subparsers(required=True)
    deploys = scenarios.add_parser("deploys", help="replace the workers every few seconds")
    deploys.set_defaults(scenario=_deploys)
    length = deploys.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=positive, default=1, help="how long to deploy")
    length.add_argument("--count", type=positive, help="how many workers to replace")
    deploys.add_argument("--rate", type=positive, default=20, help="orders per second")
    deploys.add_argument("--busy", type=int, default=1, help="processes that only use CPU time")
    deploys.add_argument("--seed", type=int, default=1)
    upgrade = scenarios.add_parser("upgrade", help="upgrade nodes and workers under load")
    upgrade.add_argument("earlier", type=Path, help="a checkout of the release to start with")
    upgrade.set_defaults(scenario=lambda args: Upgrade(args.earlier))
    full = scenarios.add_parser("full", help="fill, freeze and drain nodes; needs root privileges")
    full.set_defaults(scenario=lambda args: Full(args.memory_mb))
    full.add_argument(
        "--memory-mb", type=positive, default=Full.memory_mb, help="the cgroup of each node"
    )
    sick = scenarios.add_parser("sick", help="make nodes sick; needs root and Prometheus")
    sick.set_defaults(scenario=lambda args: Sick(args.only))
    sick.add_argument("--only", nargs="+", choices=STEPS, default=STEPS, help="the steps to run")
    year = scenarios.add_parser("year", help="a year on small nodes; needs root privileges")
    year.set_defaults(scenario=_year)
    for flag, meaning in {
        "memory_mb": "the memory limit of each node",
        "volume_mb": "the size of each node's disk",
        "volumes": "how many times the jobs would fill the disk",
        "job_bytes": "the size of a job's payload",
        "outage_jobs": "further jobs of 1 KB in each of the two outages",
        "days": "the length of the run",
    }.items():
        default = getattr(Year, flag)
        name = "--" + flag.replace("_", "-")
        year.add_argument(name, type=positive, default=default, help=f"{meaning} ({default})")
    return parser


def main() -> int:
    args = _parser().parse_args()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process ignores it.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    folder = Path(tempfile.mkdtemp(prefix="quorate-production-"))
    print(f"logs and data: {folder}", flush=True)
    try:
        find_nginx()
        faults = asyncio.run(
            args.scenario(args).run(folder, install(args.release, folder / "venv"))
        )
    except NotPossibleError as error:
        shutil.rmtree(folder)
        sys.exit(f"NOTHING RAN: {error}")
    if faults:
        (folder / "faults").write_text("\n".join(faults))
        print(*faults[:FAULTS_SHOWN], f"FAILED with {len(faults)} faults", sep="\n")
        return 1
    shutil.rmtree(folder)
    print("ok")
    return 0


if __name__ == "__main__":
    sys.exit(main())
