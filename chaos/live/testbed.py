"""Sets up the cluster, workers, network, disk and HTTP client for a fault test."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Self

from chaos.live.api_keys import requiring_keys
from chaos.live.clients.request import Asker, asker_of
from chaos.live.faults import Field
from chaos.live.network.proxies import Wires
from chaos.live.network.segment import Segment, is_possible
from chaos.live.network.sockets import holds, inode_of
from chaos.live.processes import LocalCluster, NodeAddress
from chaos.live.scenario import ClusterPart
from cluster.vitals.memory import CGROUPS
from quorate.contrib.drill.worker_attempt_log import JOURNAL_VARIABLE

TASKS = "chaos.live.programs.tasks:app"
PROGRAM = Path(__file__).parent / "programs" / "faulty_node.py"
RUNS = "runs"  # the file in which workers record each attempt that they run
LATE_SLOTS = 8
EMPTY_S = 30.0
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
            stack.enter_context(requiring_keys())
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


@contextmanager
def ext4_volume(folder: Path, size_mb: int) -> Iterator[None]:
    """Mounts a new ext4 file system at `folder`."""
    image = folder.with_suffix(".ext4")
    folder.mkdir()
    try:
        for argv in (
            ["mkfs.ext4", "-m0", image, f"{size_mb}M"],
            ["mount", "-o", "loop", image, folder],
        ):
            subprocess.run(argv, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise NotPossibleError(f"mounting a volume is not possible here: {error}") from error
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


class MemoryCgroup:
    """A memory cgroup below this process's own, so that the limits of that one still apply. Use it
    as a context manager, which may raise NotPossibleError."""

    def __init__(self, limit_mb: int) -> None:
        self._limit = limit_mb << 20
        entries = [
            line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()
        ]
        paths = {controllers: path.strip("/") for _, controllers, path in entries}
        self._is_v1 = "memory" in paths
        own = CGROUPS / "memory" / paths["memory"] if self._is_v1 else CGROUPS / paths.get("", "")
        self._folder = own / f"quorate-{os.getpid()}-{id(self):x}"

    def __enter__(self) -> Self:
        limit = "memory.limit_in_bytes" if self._is_v1 else "memory.max"
        try:
            self._folder.mkdir()
            with (self._folder / limit).open("r+") as file:
                file.write(str(self._limit))
        except OSError as error:
            with suppress(OSError):
                self._folder.rmdir()
            raise NotPossibleError(f"a memory cgroup is not allowed here: {error}") from error
        with suppress(OSError):  # The file is missing on a kernel without swap.
            (self._folder / ("memory.swappiness" if self._is_v1 else "memory.swap.max")).write_text(
                "0"
            )
        return self

    def __exit__(self, *error: object) -> None:
        deadline = time.monotonic() + EMPTY_S  # A snapshot's child outlives its node for a moment.
        while (self._folder / "cgroup.procs").read_text() and time.monotonic() < deadline:
            time.sleep(0.1)
        self._folder.rmdir()

    @property
    def prefix(self) -> tuple[str, ...]:
        """The start of a command line that runs the rest in this cgroup."""
        return "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._folder / "cgroup.procs")

    def kills(self) -> int:
        """Returns how many processes the kernel has killed for lack of memory."""
        return self._figure("memory.oom_control" if self._is_v1 else "memory.events", "oom_kill")

    def used_bytes(self) -> int:
        return self._figure("memory.stat", "total_rss" if self._is_v1 else "anon")

    def _figure(self, file: str, name: str) -> int:
        return int(dict(map(str.split, (self._folder / file).read_text().splitlines()))[name])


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
