"""Tests that a file to which a command prints a key is readable only by its owner."""

import asyncio
import stat
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from quorate.cli import main
from quorate.testing import local_node


def print_into(file: Path, *argv: str) -> str:
    with file.open("w") as output, redirect_stdout(output):
        file.chmod(0o644)
        assert main(["access", *argv]) == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    return file.read_text().strip()


async def test_a_redirected_key_gets_the_mode_0600(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "key"
    async with local_node() as url:
        monkeypatch.setenv("QUORATE_NODES", url)
        monkeypatch.setenv("QUORATE_KEY", await asyncio.to_thread(print_into, file, "init"))
        key = await asyncio.to_thread(print_into, file, "create", "w", "--role", "worker")
        await asyncio.to_thread(print_into, file, "rotate", key.split("_")[1], "--json")
