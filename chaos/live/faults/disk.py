"""Disks that are full, slow, stuck or broken.

`full` fills the file system that all nodes share. The other faults are requested through a file in
a node's data folder (see chaos/live/programs/faulty_node.py), and spare its history database.
"""

import asyncio
import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from chaos.live.faults.targets import Field
from chaos.live.processes import NodeChild

LEFT_BYTES = 1 << 20  # for the logs of the processes
SLOW_S = (0.02, 0.4)  # how much longer each sync takes
NOTICED_S = 20.0  # a node under load syncs constantly, so it notices soon
BROKEN_EXIT = 70


async def full(field: Field, seconds: float) -> None:
    assert field.disk is not None, "this scenario's cluster needs `disk_mb`"
    filler = field.disk / "filler"
    try:
        while not fill(filler):
            pass
        await asyncio.sleep(seconds)
    finally:
        filler.unlink()


def fill(filler: Path) -> bool:
    """Fills the disk. Returns False if a concurrent write took some of the free space."""
    with filler.open("wb") as file:
        free = shutil.disk_usage(filler.parent).free
        try:
            os.posix_fallocate(file.fileno(), 0, max(1, free - LEFT_BYTES))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return free <= LEFT_BYTES  # the disk is already full
    return True


@contextmanager
def ill(node: NodeChild, how: str) -> Iterator[None]:
    """Makes the node's disk slow, stuck, full or broken for the duration of the block."""
    file, fresh = node.data / "disk", node.data / "disk.new"
    fresh.write_text(how)
    fresh.replace(file)
    try:
        yield
    finally:
        file.unlink()


async def no_space(_: Field, seconds: float, node: NodeChild) -> None:
    """Only this node's journal runs out of space, so the other nodes can take over."""
    with ill(node, "full"):
        await asyncio.sleep(seconds)


async def slow(field: Field, seconds: float, *nodes: NodeChild) -> None:
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(ill(node, f"slow {field.rng.uniform(*SLOW_S):.3f}"))
        await asyncio.sleep(seconds)


async def stuck(_: Field, seconds: float, node: NodeChild) -> None:
    """Blocks every sync until the fault ends."""
    with ill(node, "stuck"):
        await asyncio.sleep(seconds)


async def broken(_: Field, seconds: float, node: NodeChild) -> None:
    """Makes a sync fail. The node must exit by itself, and is restarted with a working disk."""
    with ill(node, "broken"):
        code = await asyncio.wait_for(node.wait(), NOTICED_S)
    if code != BROKEN_EXIT:
        raise RuntimeError(f"{node.name} exited with code {code} when its disk failed")
    await asyncio.sleep(seconds)
    await node.start()
