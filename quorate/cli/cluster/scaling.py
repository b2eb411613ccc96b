"""`quorate scaling`: shows how many workers each pool needs, or runs the autoscaler."""

import argparse
import math
from contextlib import suppress
lazy import asyncio
lazy import signal

from ..command_helpers import to_dicts
from ..options import UsageError, add_subcommand, command, option, seconds, with_client
from ..output import print_rows, wants_json
from .workers import usage_cells
lazy from ...clients.client import Client
lazy from ...wire.parsing.pool_minimum_schedule import parse_pool_minimums
lazy from .autoscaler import PoolResizer, ResizeCommand, ScalingLimits

COLUMNS = (
    "pool",
    "wanted_workers",
    "workers",
    "wanted_slots",
    "present_slots",
    "busy_slots",
    "cpu",
    "memory",
    "why",
)
EVERY_SECONDS = 5.0


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the command and its `run` subcommand."""
    _add_target(command(parser, run))
    verbs = parser.add_subparsers(title="verbs", metavar="VERB")
    description = (
        "autoscale: keep running, and call a command whenever a pool needs more or fewer workers"
    )
    run_parser = add_subcommand(verbs, "run", run_actuator, description)
    _add_target(run_parser)
    option(
        run_parser,
        "--command",
        scope="scaling",
        required=True,
        help=(
            "the command that resizes a pool, run without a shell, e.g. './scale.sh {pool} "
            "{workers}'. {workers} is the target size; the same size may come twice. {released} "
            "lists the draining workers, separated by commas"
        ),
    )
    option(
        run_parser,
        "--pool",
        scope="scaling",
        action="append",
        help="scale only this pool; may be repeated",
    )
    for flag, kind, default, text in (
        ("--min", int, 0, "the minimum number of workers per pool (default: 0)"),
        ("--max", int, 100, "the maximum number of workers per pool (default: 100)"),
        ("--step", int, 0, "the largest change in workers at a time; 0 for no limit (default: 0)"),
        (
            "--calm",
            seconds,
            600.0,
            "cooldown: scale down only after demand has been lower for this long (default: 10min)",
        ),
        ("--every", seconds, EVERY_SECONDS, "the polling interval (default: 5s)"),
    ):
        option(run_parser, flag, scope="scaling", type=kind, default=default, help=text)
    option(
        run_parser,
        "--cpu-target",
        scope="scaling",
        type=_cores,
        default=0.0,
        metavar="PERCENT",
        help="also add workers until each uses at most this much CPU, e.g. 70%%; 100%% is one core",
    )


def _cores(text: str) -> float:
    """Parses a percentage of one core. A bare number is refused, because 2 may mean two cores."""
    with suppress(ValueError):
        if text.endswith("%") and 1 <= (percent := float(text.removesuffix("%"))) < math.inf:
            return percent / 100
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a CPU target: write a percentage such as 70%, where 100% is one core"
    )


def _add_target(parser: argparse.ArgumentParser) -> None:
    description = "the longest time that a job should wait (default: the cluster's setting, 60s)"
    option(parser, "--target", scope="scaling", type=seconds, help=description)
    description = "the slots per worker to assume for pools that never had a worker (default: 16)"
    option(parser, "--worker-slots", scope="scaling", type=int, help=description)
    description = (
        "the minimum number of workers per pool by time of day, e.g. 'mon-fri 08:00-18:00=5'; "
        "may be repeated"
    )
    option(parser, "--min-at", scope="scaling", action="append", help=description)
    option(parser, "--timezone", scope="scaling", help="the time zone of --min-at (default: UTC)")


def run(args: argparse.Namespace) -> int:
    """Runs `quorate scaling`."""
    params = {"target_seconds": args.target, "worker_slots": args.worker_slots}
    params |= {"minimum": args.min_at or (), "timezone": args.timezone}
    pools = with_client(args, lambda client: client.scaling.get(**params))
    rows = to_dicts(pools)
    if not wants_json(args):
        rows = [{**row, **usage_cells(row)} for row in rows]
    print_rows(args, rows, COLUMNS)
    return 0


def run_actuator(args: argparse.Namespace) -> int:
    """Runs `quorate scaling run`."""

    if not 0 <= args.min <= args.max:
        raise UsageError("the number of workers in --min must be from 0 to --max")
    if args.step < 0 or not args.every:
        raise UsageError(
            "the autoscaler's --step must not be negative, and its polling interval --every must "
            "not be 0"
        )
    resize_command = ResizeCommand(args.command)
    try:
        minimums = parse_pool_minimums(args.min_at or (), args.timezone)
    except ValueError as error:
        raise UsageError(str(error)) from None
    if any(period.workers > args.max for period in minimums.periods):
        raise UsageError(f"--min-at asks for more workers than --max allows ({args.max})")
    bounds = ScalingLimits(
        minimum=args.min,
        maximum=args.max,
        step=args.step,
        calm_seconds=args.calm,
        minimums=minimums,
        cpu_target=args.cpu_target,
    )

    async def work(client: Client) -> None:
        actuator = PoolResizer(
            client,
            resize_command,
            bounds,
            args.pool or (),
            target_seconds=args.target,
            worker_slots=args.worker_slots,
            every_seconds=args.every,
        )
        actuator_task = asyncio.ensure_future(actuator.run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, actuator_task.cancel)
        with suppress(asyncio.CancelledError):
            await actuator_task

    with_client(args, work)
    return 0
