"""Runs commands and nodes as programs, and returns their output."""

import asyncio
import json
import sys
from typing import Any

from chaos.live.processes import ROOT, START_S, LocalCluster, free_ports
from tests.e2e.conftest import output_of, quorate


async def offline(*arguments: str) -> dict[str, Any]:
    """Runs `python -m cluster.backup`, which must succeed, and returns its JSON output."""
    told: dict[str, Any] = json.loads(
        await output_of(sys.executable, "-m", "cluster.backup", *arguments)
    )
    return told


async def schedules(cluster: LocalCluster, *argv: str) -> list[dict[str, Any]]:
    """Runs `quorate schedules ...`, and parses each line of its output as JSON."""
    out = await quorate("schedules", *argv, "--nodes", cluster.urls)
    return [json.loads(line) for line in out.splitlines()]


async def run_node(*flags: str) -> tuple[int, str]:
    """Exit code and standard error of a node that is expected to end by itself."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(ROOT / "node.py"), *flags,
        stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    _, errors = await asyncio.wait_for(process.communicate(), START_S)
    assert process.returncode is not None
    return process.returncode, errors.decode()


def addresses() -> list[str]:
    raft, http = free_ports(2)
    return ["--listen", f"127.0.0.1:{raft}", "--http", f"127.0.0.1:{http}"]
