"""Tests `quorate drill` when its terminal closes or its output cannot be written."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorate import Client
from quorate.cli import main
from quorate.contrib.drill import cli as drill
from quorate.contrib.drill import runner as engine
from quorate.contrib.drill.drill_context import DrillContext, Options
from quorate.contrib.drill.report import FAIL, PASS, DrillReport

Began = Callable[[DrillContext], None]


def ended(verdict: str = PASS) -> DrillReport:
    return DrillReport(
        drill="backup", id="drill-1", summary="", began="2026-12-01", verdict=verdict
    )


@pytest.fixture
def hangup() -> Iterator[None]:
    """Restores the SIGHUP handler after the test."""
    before = signal.getsignal(signal.SIGHUP)
    yield
    signal.signal(signal.SIGHUP, before)


async def run_drill(monkeypatch: pytest.MonkeyPatch, body: Callable[[Began], Any]) -> None:
    async def run(kind: Any, client: Any, options: Any, say: Any, began: Began) -> DrillReport:
        await body(began)
        return ended()

    monkeypatch.setattr(engine, "execute_drill", run)
    await drill._run(cast(Client, None), "backup", Options())


@pytest.mark.real
async def test_a_lost_connection_ends_a_drill_as_ctrl_c_does(
    monkeypatch: pytest.MonkeyPatch, hangup: None
) -> None:
    reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    signal.signal(signal.SIGHUP, lambda *_: None)  # a failing test must not end all tests

    async def body(began: Began) -> None:
        began(cast(DrillContext, SimpleNamespace(abort=reason.set_result)))
        os.kill(os.getpid(), signal.SIGHUP)
        assert await asyncio.wait_for(reason, 5.0) == "signal SIGHUP"

    await run_drill(monkeypatch, body)


async def test_nohup_still_ignores_sighup(monkeypatch: pytest.MonkeyPatch, hangup: None) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)

    async def body(began: Began) -> None:
        began(cast(DrillContext, SimpleNamespace(abort=None)))
        assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN

    await run_drill(monkeypatch, body)


SCRIPT = """
import sys
from quorate.cli import main
from quorate.contrib.drill import runner
from quorate.contrib.drill.report import DrillReport

async def run(kind, client, options, say, began):
    say("the first words find nobody")
    say("nor do the next")
    return DrillReport(drill="backup", id="drill-1", summary="", began="2026-12-01",
                       verdict=sys.argv[1])

runner.execute_drill = run
sys.exit(main(["drill", "backup", "--nodes", "http://127.0.0.1:1"]))
"""


@pytest.mark.real
@pytest.mark.parametrize(("verdict", "code"), [(PASS, 0), (FAIL, 1)])
def test_the_exit_code_is_the_verdict_also_when_nobody_reads(verdict: str, code: int) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        command = [sys.executable, "-c", SCRIPT, verdict]
        done = subprocess.run(command, stdout=writer, stderr=writer, check=False, timeout=60)
    finally:
        os.close(writer)
    assert done.returncode == code


def test_a_report_that_cannot_be_written_is_still_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*_: object) -> DrillReport:
        tmp_path.joinpath("reports").rmdir()
        tmp_path.joinpath("reports").touch()
        return ended()

    monkeypatch.setattr(engine, "execute_drill", run)
    nobody = ["--nodes", "http://127.0.0.1:1"]
    assert main(["drill", "backup", "--report", str(tmp_path / "reports"), *nobody]) == 1
    told = capsys.readouterr()
    assert '"verdict":"PASS"' in told.out
    assert "the report could not be written" in told.err
