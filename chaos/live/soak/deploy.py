"""Deploys the next release of the application `shop` in the three steps of the manual."""

import asyncio
import sys
from collections.abc import Iterator

from chaos.live.faults import Field
from chaos.live.processes import Child, LocalCluster

SHOP = "chaos.live.programs.soak_tasks:shop"
PATIENCE_S = 300.0


async def deploy(releases: Iterator[int], field: Field, _: float = 0.0) -> None:
    """Replaces the application's worker. Raises RuntimeError if a command fails."""
    cluster = field.cluster
    release = f"v{next(releases)}"
    old_workers = [worker for worker in cluster.workers if SHOP in worker.argv]
    await _apps(cluster, "deploy", SHOP, "--release", release, "--canary")
    await cluster.worker(f"shop-{release}", SHOP, flags=["--release", release, "--queues", "shop"])
    await _apps(cluster, "promote", "shop", release)
    for worker in old_workers:
        if code := await worker.stop():
            raise RuntimeError(f"{worker.name} exited with {code}; see {worker.log_path}")
        cluster.workers.remove(worker)


async def _apps(cluster: LocalCluster, *words: str) -> None:
    argv = [sys.executable, "-m", "quorate", "apps", *words]
    command = Child("deploys", argv, cluster.folder, {"QUORATE_NODES": cluster.urls})
    await command.start()
    try:
        code = await asyncio.wait_for(command.wait(), PATIENCE_S)
    finally:
        await command.kill()
    if code:
        raise RuntimeError(f"`apps {' '.join(words)}` exited with {code}; see {command.log_path}")
