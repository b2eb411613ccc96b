"""`quorate dev`: runs a local cluster of processes for development.

Ports are chosen first, so that a conflict leaves nothing half started. This is not a process
manager: a killed child is reported but not restarted, and a child that fails stops the cluster.
"""

import argparse
import contextlib
import os
import tempfile
from pathlib import Path
lazy import asyncio

from ..options import UsageError, option, parse_json_arg, queue_names
lazy from .dev_cluster import DevCluster

CELLS_MAX = 64


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the command's options. `--nodes` is a count here and a list of addresses elsewhere, so
    it has its own environment variable."""
    parser.set_defaults(run=run)
    parser.add_argument("app", nargs="?", help="module:name of a Scheduler for the workers")
    parser.add_argument(
        "--nodes",
        type=int,
        dest="node_count",
        default=os.environ.get("QUORATE_DEV_NODES", "3"),
        help="how many nodes to start (default: 3) [QUORATE_DEV_NODES]",
    )
    option(
        parser,
        "--cells",
        scope="dev",
        type=int,
        default=1,
        help="how many cells to start; each is a cluster, and they share API keys and one "
        "address (default: 1)",
    )
    option(parser, "--workers", type=int, default=2, help="how many workers to start (default: 2)")
    option(parser, "--slots", type=int, help="how many jobs each worker runs at once (default: 16)")
    option(parser, "--queues", help="queues of the workers, separated by commas")
    option(parser, "--data", help="folder for the nodes' data; without it a temporary one")
    option(
        parser,
        "--http-base",
        type=int,
        help="first HTTP port (default: 8001, or the next range that is free)",
    )
    option(
        parser,
        "--reload",
        action="store_true",
        help="restart the workers when a Python file under the current folder changes",
    )
    option(
        parser,
        "--raft-base",
        type=int,
        help="first Raft port (default: 7001, or the next range that is free)",
    )
    option(
        parser,
        "--first-job",
        metavar="TASK=JSON",
        help="a job to run at startup, with its payload, e.g. checksum=100000",
    )


def run(args: argparse.Namespace) -> int:
    """Runs the cluster until Ctrl-C or SIGTERM. Returns 1 if a child process failed."""
    if args.node_count < 1 or args.workers < 0:
        raise UsageError("--nodes must be at least 1 and --workers at least 0")
    if not 1 <= args.cells <= CELLS_MAX:
        raise UsageError(f"--cells must be between 1 and {CELLS_MAX}")
    if args.reload and not args.app:
        raise UsageError("--reload needs an application: quorate dev module:app --reload")
    if args.first_job:
        parse_json_arg(args.first_job.partition("=")[2] or "null")
    queue_names(args.queues or None)  # Validate here, or each worker would fail.
    from .dev_cluster import http_ports, raft_ports

    count = args.node_count * args.cells
    http = http_ports(args.http_base, count)
    raft = raft_ports(args.raft_base, count, Path(args.data) if args.data else None)

    with contextlib.ExitStack() as stack:
        folder = args.data or stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-"))
        return asyncio.run(DevCluster(args, Path(folder), raft, http).run())
