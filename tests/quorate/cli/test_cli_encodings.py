"""Tests that commands succeed when stdout accepts only ASCII, as in many containers and cron jobs.
Their work is done before they print, so the output must not make them fail."""

import asyncio
import io
import json
import sys
from pathlib import Path

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate import Scheduler
from quorate.cli import main


class Terminal(io.TextIOWrapper):
    """An output stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


async def run(monkeypatch: pytest.MonkeyPatch, kind: type[io.TextIOWrapper], *argv: str) -> str:
    """Runs a command, checks that it exits with 0, and returns its output."""
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", kind(written, "ascii", write_through=True))
    assert await asyncio.to_thread(main, argv) == 0
    return written.getvalue().decode("ascii")


async def test_a_result_is_printed_with_escapes(
    app: Scheduler,
    observed: ObservedNode,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @app.task()
    async def greet() -> list[str]:
        return ["Grüße", "😀", "a\\b"]

    await start_worker(app)
    submit = ("submit", "greet", "--wait", "--nodes", observed.urls[0])
    row = json.loads(await run(monkeypatch, io.TextIOWrapper, *submit))
    assert row["output"] == ["Grüße", "😀", "a\\b"]
    shown = await run(monkeypatch, Terminal, *submit)
    assert json.loads(shown.splitlines()[-1]) == ["Grüße", "😀", "a\\b"]


async def test_schedules_are_applied_and_listed(
    observed: ObservedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "schedules.toml"
    file.write_text('id = "nightly"\nname = "Grüße"\nschedule = "@daily"\n', "utf-8")
    nodes = ("--nodes", observed.urls[0])
    await run(monkeypatch, Terminal, "schedules", "apply", "--file", str(file), *nodes)
    assert "Gr\\xfc\\xdfe" in await run(monkeypatch, Terminal, "schedules", "list", *nodes)
    row = json.loads(await run(monkeypatch, io.TextIOWrapper, "schedules", "list", *nodes))
    assert row["name"] == "Grüße"
