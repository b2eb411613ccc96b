"""Flips a bit in a file of a stopped node.

The node must either continue unharmed, or refuse to start with a message that names the file. If it
refuses, an empty node replaces it, as docs/run/members.md describes.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random

from chaos.live.faults.repair import replaced, started
from chaos.live.faults.targets import Field
from chaos.live.processes import NodeChild

REFUSED_EXIT = 1
BEHIND_BYTES = 512  # the padding after the written data, where a flip is harmless
BEHIND_SHARE = 1 / 8


async def journal(field: Field, seconds: float) -> None:
    await _rot(field, seconds, _a_segment)


async def snapshot(field: Field, seconds: float) -> None:
    """Flips a bit in the newest snapshot. A node without a snapshot is only restarted."""
    await _rot(field, seconds, _newest_snapshot)


async def _rot(
    field: Field, seconds: float, choose: Callable[[Random, NodeChild], Path | None]
) -> None:
    # Spare the last node, because a replaced node lacks the history of earlier jobs.
    node = field.rng.choice(field.cluster.nodes[:-1])
    behind = field.rng.random() < BEHIND_SHARE  # drawn here, to be independent of file sizes
    await node.stop()  # cleanly, so that the node knows that the damaged data was durable
    path = choose(field.rng, node)
    matters = path is not None and flip(field.rng, path, behind)
    await asyncio.sleep(seconds)
    told = len(node.log_text())
    if await started(field.cluster, node):
        if matters and path is not None and path.suffix == ".seg":
            raise RuntimeError(f"{node.name} did not notice a damaged {path}")
        return
    assert path is not None
    words = node.log_text()[told:]
    if await node.wait() != REFUSED_EXIT or str(path) not in words or "Traceback" in words:
        raise RuntimeError(f"{node.name} did not refuse a damaged {path}: {words[-500:]}")
    await replaced(field.cluster, node)
    field.replaced.add(node.name)


def _a_segment(rng: Random, node: NodeChild) -> Path | None:
    return rng.choice(sorted(node.data.glob("journal/*.seg")))


def _newest_snapshot(rng: Random, node: NodeChild) -> Path | None:
    return max(node.data.glob("snapshots/*.snap"), default=None)


def flip(rng: Random, path: Path, behind: bool) -> bool:
    """Flips a bit. Returns whether it was in the written data rather than in the zero padding."""
    content = bytearray(path.read_bytes())
    written = len(content.rstrip(b"\0"))
    zeros = range(written, min(len(content), written + BEHIND_BYTES))
    at = rng.choice(zeros if behind and zeros else range(written))
    content[at] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    return at < written
