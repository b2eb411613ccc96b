"""`quorate scaling`: how many workers each pool needs, and a command that sees to it."""

from __future__ import annotations

import argparse
from contextlib import suppress
from typing import TYPE_CHECKING

from ..answers import plain
from ..options import UsageError, command, leaf, option, seconds, with_client
from ..output import print_rows

if TYPE_CHECKING:
    from ...clients.client import Client

COLUMNS = (
    "pool", "wanted_workers", "workers", "wanted_slots", "present_slots", "busy_slots", "why",
)  # fmt: skip
EVERY_SECONDS = 5.0


def add(parser: argparse.ArgumentParser) -> None:
    """Declares the command, and its one verb."""
    _add_target(command(parser, run))
    verbs = parser.add_subparsers(title="verbs", metavar="VERB")
    told = "run a command whenever a pool needs more or fewer workers, until a signal"
    work = leaf(verbs, "run", run_actuator, told)
    _add_target(work)
    option(
        work,
        "--command",
        scope="scaling",
        required=True,
        help="run without a shell, as './scale.sh {pool} {workers}'. It is told how many shall be "
        "there, perhaps again; {released}: names of those that finish and leave, by commas",
    )
    option(work, "--pool", scope="scaling", action="append", help="only this; may be repeated")
    for flag, kind, default, text in (
        ("--min", int, 0, "workers of a pool, at least (0)"),
        ("--max", int, 100, "workers of a pool, at most (100)"),
        ("--step", int, 0, "so many more or fewer at a time; 0: any number (0)"),
        ("--calm", seconds, 600.0, "fewer only after so long without need of them (10min)"),
        ("--every", seconds, EVERY_SECONDS, "how often to look (5s)"),
    ):
        option(work, flag, scope="scaling", type=kind, default=default, help=text)


def _add_target(parser: argparse.ArgumentParser) -> None:
    told = "no job shall wait for longer; else as the cluster has it set (60s)"
    option(parser, "--target", scope="scaling", type=seconds, help=told)
    told = "of a worker, for pools that have never had one (16)"
    option(parser, "--worker-slots", scope="scaling", type=int, help=told)


def run(args: argparse.Namespace) -> int:
    """quorate scaling"""
    asked = {"target_seconds": args.target, "worker_slots": args.worker_slots}
    found = with_client(args, lambda client: client.scaling.get(**asked))
    print_rows(args, plain(found), COLUMNS)
    return 0


def run_actuator(args: argparse.Namespace) -> int:
    """quorate scaling run"""
    import asyncio
    import signal

    from .actuator import Actuator, Bounds, Command

    if not 0 <= args.min <= args.max:
        raise UsageError("--min must be from 0 to --max")
    if args.step < 0 or not args.every:
        raise UsageError("--step must not be negative, and --every not be 0")
    words = Command(args.command)
    bounds = Bounds(args.min, args.max, args.step, args.calm)

    async def work(client: Client) -> None:
        actuator = Actuator(
            client, words, bounds, args.pool or (),
            target_seconds=args.target, worker_slots=args.worker_slots, every_seconds=args.every,
        )  # fmt: skip
        running = asyncio.ensure_future(actuator.run())
        with suppress(NotImplementedError):  # Windows
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        with suppress(asyncio.CancelledError):
            await running

    with_client(args, work)
    return 0
