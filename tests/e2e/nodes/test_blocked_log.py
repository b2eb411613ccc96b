"""A node whose log nobody reads must not hang for good."""

import asyncio
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.live.processes import ROOT, free_ports
from quorate import Client

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]


async def test_the_watchdog_exits_although_the_pipe_is_full(tmp_path: Path) -> None:
    pipe = tmp_path / "stderr"
    os.mkfifo(pipe)
    filler = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    stderr = os.open(pipe, os.O_WRONLY)
    http, listen = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = [f"--http={http}", f"--listen={listen}", f"--data={tmp_path / 'data'}"]
    node = await asyncio.create_subprocess_exec(
        *(sys.executable, ROOT / "node.py", *flags, "--loop-stall-exit-seconds=3"),
        stderr=stderr,
        start_new_session=True,
    )
    try:
        async with Client(http, retry_seconds=60) as client:
            await client.submit("report")
        with suppress(BlockingIOError):
            while True:
                os.write(filler, b".")
        node.send_signal(signal.SIGHUP)  # The event loop logs the outcome of a reload.
        assert await node.wait() == 70
    finally:
        with suppress(ProcessLookupError):
            node.kill()
        await node.wait()
        os.close(filler)
        os.close(stderr)
