"""SIGHUP reloads a node's settings, except under `nohup` and from a closed terminal."""

import asyncio
import fcntl
import os
import signal
import sys
import termios
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import ROOT, free_ports
from quorate import Client

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]


async def logged(process: asyncio.subprocess.Process, text: str) -> str:
    assert process.stderr is not None
    async for line in process.stderr:
        if text in line.decode():
            return line.decode()
    raise AssertionError(f"the node has exited without logging {text!r}")


@asynccontextmanager
async def running_node(
    config: Path, *, terminal: int | None = None, inherited: Any = signal.SIG_DFL
) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    def prepare() -> None:
        signal.signal(signal.SIGHUP, inherited)
        if terminal is not None:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    http, listen = (f"127.0.0.1:{port}" for port in free_ports(2))
    await asyncio.to_thread(config.touch)
    flags = [f"--config={config}", f"--http={http}", f"--listen={listen}", f"--data={config}.data"]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, ROOT / "node.py", *flags),
        stdin=terminal,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        preexec_fn=prepare,
    )
    try:
        await logged(process, "this node's API")
        yield process, http
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()
    assert process.returncode == 0


async def test_the_signal_reloads_and_the_log_has_the_outcome(tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    async with running_node(config) as (process, _):
        config.write_text("log_level = ")
        process.send_signal(signal.SIGHUP)
        assert "is not valid TOML" in await logged(process, "no setting was changed")
        config.write_text("log_level = 'error'\nheartbeat_ms = 60")
        process.send_signal(signal.SIGHUP)
        await logged(process, 'log_level is now "error"; restart the node to change heartbeat_ms')


@pytest.mark.in_ci
@pytest.mark.parametrize("command", [["node.py"], ["-m", "quorate", "node"]])
async def test_the_signal_does_not_end_a_node_that_is_starting(
    tmp_path: Path, command: list[str]
) -> None:
    config = tmp_path / "node.toml"
    os.mkfifo(config)  # The node waits here, before it has a handler.
    http, listen = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = [f"--config={config}", f"--http={http}", f"--listen={listen}", f"--data={config}.data"]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *command,
        *flags,
        cwd=ROOT,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        with await asyncio.to_thread(config.open, "w"):
            process.send_signal(signal.SIGHUP)
            config.unlink()
            config.touch()
        await logged(process, "nothing has changed")
        async with Client(http) as client:
            await client.submit("report")
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def test_a_node_in_a_terminal_reloads_and_stops_with_that_terminal(tmp_path: Path) -> None:
    window, terminal = os.openpty()
    async with running_node(tmp_path / "node.toml", terminal=terminal) as (process, _):
        os.close(terminal)
        process.send_signal(signal.SIGHUP)
        await logged(process, "nothing has changed")
        os.close(window)
        assert await process.wait() == 0


async def test_under_nohup_only_the_command_reloads(tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    async with running_node(config, inherited=signal.SIG_IGN) as (process, http):
        config.write_text("history_retention_days = 1")
        process.send_signal(signal.SIGHUP)
        async with Client(http) as client:
            (result,) = await client.members.reload()
        assert result.applied == {"history_retention_days": 1}
