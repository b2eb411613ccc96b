"""Restores one backup twice, and checks that a node of the first restore cannot join the second.

a, b   are restored and started, get jobs, and are lost
b, c   are restored from the same backup and started, and get other jobs
a      starts with its old folder, and must not be accepted as a member
"""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

from chaos.live.clients.request import Answer, Asker, NotApplied, Unknown, asker_of
from chaos.live.judge.history import Fault
from chaos.live.processes import LocalCluster, NodeChild
from chaos.live.restores.lost_cluster import FLAGS, QUICK
from chaos.live.restores.restored import Case, restore

JOBS_MAX = 15
PATIENCE_S = 60.0
CURE = "move its data folder away"


async def left_over(case: Case, folder: Path, rng: Random) -> list[Fault]:
    """Runs the scenario and returns the violations."""
    cluster = LocalCluster(folder, flags=FLAGS, env=QUICK)
    a, b, c = rng.sample(cluster.nodes, 3)
    async with asker_of([]) as asker:
        try:
            await _begin(case, asker, rng, a, b)
            await asyncio.gather(a.stop(), b.stop())
            shutil.rmtree(b.data)
            await _begin(case, asker, rng, b, c)
            await a.start()
            faults = await _judge(cluster, asker, a)
            await _submit(asker, rng, "afterwards", b, c)
            return faults
        finally:
            await cluster.kill()


async def _begin(case: Case, asker: Asker, rng: Random, *nodes: NodeChild) -> None:
    """Restores and starts two of the three nodes, and submits some jobs."""
    for node in nodes:
        outcome = restore(case, node.argv[2:])
        assert outcome.told is not None, outcome.reason
    await asyncio.gather(*(node.start() for node in nodes))
    for number in range(rng.randint(1, JOBS_MAX)):
        await _submit(asker, rng, f"{nodes[0].name}.{number}", *nodes)


async def _submit(asker: Asker, rng: Random, key: str, *nodes: NodeChild) -> Answer:
    asker.urls = [node.url for node in nodes]
    body = {"name": "nobody", "payload": key}
    answer = await asker.insist(rng, "POST", "/v1/jobs", body, key, PATIENCE_S)
    if answer is None:
        raise TimeoutError(f"{', '.join(node.name for node in nodes)} accept no jobs")
    return answer


async def _judge(cluster: LocalCluster, asker: Asker, node: NodeChild) -> list[Fault]:
    """Checks that the stale node exits, and that its log tells the operator what to do."""
    is_ready = False

    async def decided() -> bool:
        nonlocal is_ready
        with suppress(NotApplied, Unknown):
            is_ready = (await asker.ask(node.url, "GET", "/readyz")).status == 200
        return is_ready or not node.is_running

    await cluster.until(decided, f"the stale node {node.name} to exit", PATIENCE_S)
    if is_ready:
        return [Fault("apart", f"{node.name} belongs to an earlier restore, but is ready")]
    if CURE not in node.log_text():
        return [
            Fault("apart", f"{node.name} exited without naming the fix: {node.log_text()[-500:]}")
        ]
    return []
