"""Sets up the cluster, workers, network, disk and HTTP client for a fault test."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from random import Random

from chaos.live.clients.request import Asker, asker_of
from chaos.live.faults import Field
from chaos.live.network.proxies import Wires
from chaos.live.network.segment import Segment, is_possible
from chaos.live.network.sockets import holds, inode_of
from chaos.live.processes import LocalCluster, NodeAddress
from chaos.live.scenario import ClusterPart
from quorate.drill.journal import JOURNAL_VARIABLE

TASKS = "chaos.live.programs.tasks:app"
PROGRAM = Path(__file__).parent / "programs" / "faulty_node.py"
RUNS = "runs"  # the file in which workers record each attempt that they run
LATE_SLOTS = 8
SECRET = {"QUORATE_CLUSTER_SECRET": "only for this run"}


class NotPossibleError(Exception):
    """This machine cannot run the scenario. The message says why."""


@asynccontextmanager
async def arena(
    part: ClusterPart, folder: Path, seed: int | str, flags: Sequence[str],
    env: Mapping[str, str] | None = None, program: Path = PROGRAM,
) -> AsyncIterator[tuple[Field, Asker]]:  # fmt: skip
    """Starts all processes and stops them on exit. May raise NotPossibleError."""
    env = {JOURNAL_VARIABLE: str(folder / RUNS), **(env or {})}
    async with AsyncExitStack() as stack:
        disk = stack.enter_context(_small_disk(folder / "disk", part.disk_mb))
        places: Sequence[NodeAddress] = ()
        wires = segment = None
        if part.wires:
            wires = await stack.enter_async_context(Wires(part.nodes, seed))
            places = wires.places
        elif part.segment:
            if not is_possible():
                raise NotPossibleError("making network namespaces is not allowed here")
            segment = stack.enter_context(Segment(part.nodes))
            places = segment.places
            env |= SECRET  # these addresses are not loopback, so nodes need a secret
        cluster = LocalCluster(
            disk or folder, part.nodes, flags, env, places=places, program=program, logs=folder
        )
        await stack.enter_async_context(cluster)
        if wires is not None:
            wires.owner = partial(_owner, cluster)
        asker = await stack.enter_async_context(asker_of(node.url for node in cluster.nodes))
        await _start_workers(cluster, part)
        yield Field(cluster, Random(f"faults/{seed}"), wires, disk, segment), asker


@contextmanager
def _small_disk(folder: Path, size_mb: int) -> Iterator[Path | None]:
    """Mounts a tmpfs of this size at `folder`. Yields None if the size is 0."""
    if not size_mb:
        yield None
        return
    folder.mkdir(parents=True, exist_ok=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", str(folder)]
    is_there = shutil.which("mount") is not None
    if not is_there or subprocess.run(command, check=False, capture_output=True).returncode:
        raise NotPossibleError("mounting a small file system is not allowed here")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def _owner(cluster: LocalCluster, port: int) -> str:
    """Returns the name of the node that owns the connection with this local port."""
    inode = inode_of(port)
    running = [node for node in cluster.nodes if inode and node.is_running]
    return next((node.name for node in running if holds(node.pid, inode)), "")


async def _start_workers(cluster: LocalCluster, part: ClusterPart) -> None:
    starts = []
    for n in range(part.workers):
        how = ["--protocol", part.protocols[n % len(part.protocols)]]
        starts.append(cluster.worker(f"w{n + 1}", TASKS, slots=part.slots, flags=how))
    for n in range(part.latecomers):
        argv = [sys.executable, "-m", "chaos.live.programs.late_worker"]
        starts.append(cluster.worker(f"late{n + 1}", slots=LATE_SLOTS, program=argv))
    await asyncio.gather(*starts)
