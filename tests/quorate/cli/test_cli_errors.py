"""However a command ends, no traceback reaches the user."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from observed_nodes import ObservedNode

from quorate import BatchRefused, Client, Handle, QueueFull
from quorate.cli import main
from quorate.cli.command_line import COMMANDS
from quorate.cli.jobs import submit

ROOT = Path(__file__).parents[3]


def job_count(observed: ObservedNode) -> int:
    return observed.api.node.raft.state.totals.submitted


async def cli(observed: ObservedNode, *argv: str) -> int:
    return await asyncio.to_thread(main, [*argv, "--nodes", ",".join(observed.urls)])


async def test_more_jobs_than_fit_into_memory_are_submitted_in_slices(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await cli(observed, "submit", "t", "--delay", "100000d", "--count", "100000000000") == 1
    assert capsys.readouterr().err.startswith("quorate: 5000 of 5000 jobs were refused; job 0: ")
    monkeypatch.setattr(submit, "SLICE_JOBS", 3)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert await cli(observed, "submit", "simulate", "--count", "7") == 0
    assert (job_count(observed), capsys.readouterr().out) == (7, "submitted 7 jobs: 1 .. 7\n")


async def test_jobs_submitted_before_an_error_are_reported(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    batches: list[int] = []

    async def submit_many(_: object, requests: Sequence[object]) -> list[Handle[Any]]:
        batches.append(len(requests))
        if len(batches) == 3:
            raise BatchRefused(["9", None, None], {1: QueueFull("full"), 2: QueueFull("full")})
        return [Handle(client, str(len(batches) * 3 + n)) for n in range(len(requests))]

    client = Client(observed.urls)
    monkeypatch.setattr(Client, "submit_many", submit_many)
    monkeypatch.setattr(submit, "SLICE_JOBS", 3)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert await cli(observed, "submit", "simulate", "--count", "100") == 1
    printed = capsys.readouterr()
    assert printed.out == "submitted 7 jobs: 3 .. 9\n"
    assert printed.err == "quorate: 2 of 3 jobs were refused; job 1: full\n"


async def test_wait_timeout_ends_the_wait_for_a_task_without_a_worker(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    waiting = ("submit", "simualte", "--wait", "--wait-timeout")
    assert await cli(observed, *waiting, "0.01") == 1
    assert capsys.readouterr().err.startswith(
        "quorate: the wait timed out, and job 1 is still pending"
    )
    assert await cli(observed, *waiting, "soon") == 2
    assert await cli(observed, "submit", "simulate", "--wait-timeout", "5") == 2
    assert job_count(observed) == 1


async def test_too_many_jobs_to_wait_for_are_refused(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await cli(observed, "submit", "simulate", "--wait", "--count", "100001") == 2
    assert (job_count(observed), "--wait can follow" in capsys.readouterr().err) == (0, True)


# The help of `node` comes from the server program.
@pytest.mark.parametrize("command", [each for each in COMMANDS if each != "node"])
def test_each_command_is_found_in_its_file(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command is also found after a global option."""
    assert main(["--json", command, "--help"]) == 0
    assert f"usage: quorate {command} " in capsys.readouterr().out


async def interrupted(module: str, call: str) -> tuple[bytes, bytes, int | None]:
    """Runs `call` in a process that gets a Ctrl-C when it imports `module`. Returns stdout, stderr
    and the exit code."""
    code = (
        "import sys, runpy, quorate.cli\n"
        "loaded = {m for m in sys.modules if m.startswith('quorate.')}\n"
        "assert loaded == {'quorate.cli'}\n"
        "class Interrupt:\n"
        "    def find_spec(self, name, *_):\n"
        f"        if name == {module!r}: raise KeyboardInterrupt\n"
        "sys.meta_path.insert(0, Interrupt())\n"
        f"{call}\n"
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, stdout=PIPE, stderr=PIPE, cwd=ROOT
    )
    return *await process.communicate(), process.returncode


@pytest.mark.real
async def test_an_interrupt_while_the_command_is_loaded_is_quiet() -> None:
    call = "sys.exit(quorate.cli.main(['stats']))"
    assert await interrupted("quorate.cli.command_line", call) == (b"", b"", 130)


@pytest.mark.real
async def test_an_interrupt_while_the_backup_tool_is_loaded_is_quiet() -> None:
    run = "runpy.run_module('quorate.cli.processes.run_server_module', run_name='__main__')"
    call = f"sys.argv.append('cluster.backup'); {run}"
    assert await interrupted("cluster.backup.tar_format", call) == (b"", b"", 130)


def test_ctrl_c_waits_for_the_subprocess(monkeypatch: pytest.MonkeyPatch) -> None:
    """A terminal sends Ctrl-C to both processes."""
    process = MagicMock()
    process.__enter__.return_value = process
    process.wait.side_effect = [KeyboardInterrupt, 130]
    monkeypatch.setenv("QUORATE_JSON", "1")  # whatever standard output is
    monkeypatch.setattr("quorate.cli.server_code_subprocess.subprocess.Popen", lambda _: process)
    assert main(["backup", "verify", "x.tar"]) == 130
    assert process.wait.call_count == 2


def test_ctrl_c_ends_the_wait_for_a_secret_on_standard_input(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Inside `asyncio.run`, the first Ctrl-C only cancels the task, and the read goes on."""

    def readline() -> str:
        signal.raise_signal(signal.SIGINT)
        raise AssertionError("the read was not interrupted")

    monkeypatch.setattr(sys, "stdin", MagicMock(readline=readline))
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert main(["hooks", "set", "h", "github", "book", "--secret", "-"]) == 130
    finally:
        signal.signal(signal.SIGINT, handler)
