"""Runs a client in async code, in blocking code or in a program of its own."""

import asyncio
import os
import subprocess
import sys
from importlib.util import find_spec
from typing import Any

import pytest

from quorate import (
    Client,
)
from quorate.clients.sync import BlockingRunner

BOTH = pytest.mark.parametrize("is_blocking", [False, True], ids=["async", "blocking"])


async def call(client: Client, work: Any, is_blocking: bool) -> Any:
    return await (asyncio.to_thread(BlockingRunner(client).call, work) if is_blocking else work)


def run(program: str, node: str = "http://127.0.0.1:1") -> str:
    done = subprocess.run(
        [sys.executable, "-X", "faulthandler", "-W", "ignore::DeprecationWarning", "-c", program],
        env={**os.environ, "QUORATE_NODES": node},
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout.strip()


def needs(package: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(find_spec(package) is None, reason=f"{package} is not installed")
