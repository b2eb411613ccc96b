"""Tests that `quorate node` runs the server, with the server's settings and exit codes."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorate import Client
from quorate.testing import free_port

pytestmark = pytest.mark.real


ROOT = Path(__file__).parents[3]


def may_unshare() -> bool:
    if shutil.which("unshare") is None or os.geteuid() != 0:
        return False
    return subprocess.run(["unshare", "--pid", "--fork", "true"], check=False).returncode == 0


async def start(
    folder: Path, *words: str, before: tuple[str, ...] = ()
) -> asyncio.subprocess.Process:
    """Starts `quorate` with `words` in a folder whose `cluster.py` must not shadow the server."""
    (folder / "cluster.py").write_text("raise SystemExit('the wrong module')")
    return await asyncio.create_subprocess_exec(
        *before, sys.executable, "-P", "-m", "quorate", *words,
        cwd=folder, env={**os.environ, "PYTHONPATH": str(ROOT)}, stderr=subprocess.PIPE,
    )  # fmt: skip


async def test_invalid_settings_exit_with_code_2(tmp_path: Path) -> None:
    process = await start(tmp_path, "node", "--http", "nowhere")
    _, said = await process.communicate()
    assert process.returncode == 2 and b"http = 'nowhere'" in said


async def test_backups_are_read_by_the_server_of_this_installation(tmp_path: Path) -> None:
    process = await start(tmp_path, "backup", "verify", "missing.tar")
    _, said = await process.communicate()
    assert process.returncode == 1 and b"missing.tar" in said


@pytest.mark.parametrize("is_first", [False, True], ids=["a process", "process 1"])
async def test_a_node_serves_until_sigterm(tmp_path: Path, is_first: bool) -> None:
    if is_first and not may_unshare():
        pytest.skip("needs root and unshare, for a process 1 of its own")
    before = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child") if is_first else ()
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    words = ("node", "--http", http, "--listen", raft, "--data", "jobs")
    process = await start(tmp_path, *words, before=before)
    try:
        async with Client(f"http://{http}", retry_seconds=60) as client:
            await client.submit("t")
        os.kill(_first_in(process.pid) if is_first else process.pid, signal.SIGTERM)
        _, said = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, said.decode()
    assert (tmp_path / "jobs").is_dir()


def _first_in(unshare_pid: int) -> int:
    """The child of `unshare`, which is process 1 in its own namespace."""
    children = Path(f"/proc/{unshare_pid}/task/{unshare_pid}/children").read_text()
    return int(children.split()[0])
