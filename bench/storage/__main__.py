"""Measures what a node needs for backlogs, dead letters, keys and events, and checks the sizing
formula. Memory includes the forks that write snapshots. The full size needs 10 GB of disk per node.

    python -m bench.storage --scale 0.1
    python -m bench.storage backlog --prefix 'systemd-run --user --scope -p MemoryMax={mb}M'
"""

import asyncio
import shlex
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from bench.harness import QUIET
from chaos.live.processes import LocalCluster, loopback_places

from .arguments import parser_for
from .loads import LOADS, Refused, Run


async def run_load(
    name: str, folder: Path, scale: float, nodes: int = 1, prefix: str = ""
) -> list[str]:
    """Run one load, and return the checks that have failed."""
    load, count, limit_mb = LOADS[name]
    print(f"{name}, with a limit of {limit_mb} MiB", flush=True)
    command = tuple(shlex.split(prefix.format(mb=limit_mb)))
    places = [replace(place, prefix=command) for place in loopback_places(nodes)]
    flags = [*QUIET, *(() if prefix else ("--memory-limit-mb", str(limit_mb)))]
    async with LocalCluster(folder, flags=[*flags, "--past-mb", "0"], places=places) as cluster:
        cluster.poll_s = 0.2
        run = Run(cluster, limit_mb << 20, is_full_size=scale >= 1)
        watch = asyncio.create_task(run.watch_memory())
        try:
            await load(run, max(round(count * scale), 1))
        except Refused as refusal:
            run.check(False, str(refusal))
        finally:
            watch.cancel()
    return run.misses


def main() -> int:
    parser = parser_for(__doc__, LOADS)
    parser.add_argument("--scale", type=float, default=1.0, help="the part of the full size")
    parser.add_argument("--nodes", type=int, default=1, help="every node holds the whole state")
    parser.add_argument(
        "--prefix",
        default="",
        help="a command that executes a node in a cgroup of {mb} MiB, instead of --memory-limit-mb",
    )
    args = parser.parse_args()
    misses = []
    for name in args.names:
        with tempfile.TemporaryDirectory(prefix="quorate-storage-", dir=args.folder) as folder:
            misses += asyncio.run(run_load(name, Path(folder), args.scale, args.nodes, args.prefix))
    return 1 if misses else 0


if __name__ == "__main__":
    sys.exit(main())
