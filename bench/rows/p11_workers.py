"""P11: a fleet of workers goes through a stopped and a killed leader. See `bench/fleet.py`."""

import asyncio
from pathlib import Path

import uvloop

from bench import fleet
from bench.harness import Result, Scale

WORKERS = {"quick": 1_000, "full": 10_000}


async def measure(scale: Scale, folder: Path) -> list[Result]:
    """Run in a thread, because the workers need uvloop to keep up with the leader."""
    return await asyncio.to_thread(uvloop.run, fleet.measure(WORKERS[scale.name], folder))
