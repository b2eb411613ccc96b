"""Runs the command line and captures its output."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from typing import NamedTuple

import pytest
from observed_nodes import ObservedNode

from quorate.cli import main

ROOT = Path(__file__).parents[3]


class Ended(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self) -> list[dict[str, object]]:
        return [json.loads(line) for line in self.out.splitlines()]


async def start(observed: ObservedNode | None, *argv: str, **env: str) -> Process:
    nodes = {"QUORATE_NODES": ",".join(observed.urls)} if observed is not None else {}
    environment = {k: v for k, v in os.environ.items() if not k.startswith("QUORATE_")}
    environment |= {"PYTHONPATH": str(ROOT), **nodes, **env}
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "quorate", *argv, stdout=PIPE, stderr=PIPE, env=environment
    )


async def run(observed: ObservedNode | None, *argv: str, **env: str) -> Ended:
    process = await start(observed, *argv, **env)
    out, err = await process.communicate()
    assert process.returncode is not None
    return Ended(process.returncode, out.decode(), err.decode())


async def typed(capsys: pytest.CaptureFixture[str], nodes: str | list[str], *argv: str) -> Ended:
    """Like `run`, but in this process, because starting one takes longer than most commands."""
    where = ("--nodes", nodes if isinstance(nodes, str) else ",".join(nodes))
    code = await asyncio.to_thread(main, [*argv, *where])
    return Ended(code, *capsys.readouterr())
