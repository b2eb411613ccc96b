"""Tests what a person sees: tables that fit, colours, failures, and text that stays text."""

import asyncio
import logging
import subprocess
import sys
from argparse import Namespace
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from observed_nodes import ObservedNode, StartWorker

from cluster.backup.__main__ import main as backup_main
from quorate import Client, Context, Scheduler
from quorate.cli.output import print_item, print_rows
from quorate.cli.value_formats import format_duration
from quorate.clients.texts.bisect_report import replay_lines
from quorate.clients.texts.logging_setup import LOG_FORMAT, TextLogFormatter
from quorate.system.transfer_progress import DISPLAY
from tests.quorate.cli.cli_runner import typed

Capture = pytest.CaptureFixture[str]
HOSTILE = "[red]x[/red]\x1b[2J\x9b\u202e\r\nforged"
OBEYED = set("\x1b\x9b\u202e\r")


def use_terminal(monkeypatch: pytest.MonkeyPatch, columns: int = 80) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", "xterm")


async def test_a_failure_shows_its_traceback_and_cannot_forge_the_screen(
    app: Scheduler,
    observed: ObservedNode,
    start_worker: StartWorker,
    capsys: Capture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @app.task(max_retries=0)
    async def greet() -> None:
        raise ValueError(HOSTILE)

    await start_worker(app)
    use_terminal(monkeypatch, 160)
    for command in ("submit greet --wait", "jobs show 1", "why 1", "dlq show 1"):
        out = (await typed(capsys, observed.urls, *command.split())).out
        assert "  |     raise ValueError(HOSTILE)\n" in out, command
        assert "`quorate jobs logs 1`" in out and "`quorate jobs retry 1`" in out
        assert "[red]x[/red]\\x1b[2J\\x9b\\u202e\\r\\nforged" in out
        assert not OBEYED & set(out) and "\nforged" not in out
    for command in (
        "jobs list",
        "jobs timeline 1",
        "dlq list",
        "jobs logs 1",
        "jobs show 1 --json",
    ):
        out = (await typed(capsys, observed.urls, *command.split())).out
        assert "[red]x[/red]" in out and not OBEYED & set(out), command
    monkeypatch.setattr(sys.stdout, "isatty", lambda: False)
    assert (await typed(capsys, observed.urls, "jobs", "list")).json[0]["error_message"] == HOSTILE


def test_the_log_of_a_worker_escapes_and_indents_the_text_of_a_job() -> None:
    error = ValueError(HOSTILE)
    fields = {"msg": "failed: %s", "args": (error,), "exc_info": (ValueError, error, None)}
    record = logging.makeLogRecord(fields)
    first, *others = TextLogFormatter(LOG_FORMAT).format(record).split("\n")
    assert first.endswith("failed: [red]x[/red]\\x1b[2J\\x9b\\u202e\\r")
    assert others == ["  forged", f"  ValueError: {first.partition('failed: ')[2]}", "  forged"]
    assert record.getMessage() == f"failed: {HOSTILE}"  # Other handlers get the original.


@pytest.mark.parametrize("columns", [50, 80, 120])
def test_a_table_fits_and_keeps_its_ids_and_names_whole(
    columns: int, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch, columns)
    row = {
        "job_id": "281474976710656",
        "name": "shop.billing.invoices.send_monthly_reminder",
        "reason": None,
        "created_at": (datetime.now(UTC) - timedelta(hours=3)).isoformat(),
        "error_message": "the server is busy " * 20,
    }
    print_rows(Namespace(), [row, row], [*row])
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= columns
    assert [out.count(text) for text in (row["job_id"], row["name"], "3h ago")] == [2, 2, 2]
    assert "REASON" not in out


def test_a_value_that_is_wider_than_the_terminal_is_not_broken(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    row = {"id": "a" * 100}
    print_item(Namespace(), row)
    print_rows(Namespace(), [row, row], ["id"])
    assert capsys.readouterr().out.count(row["id"]) == 3


@pytest.mark.parametrize(("no_color", "shown"), [("", "\x1b[31mfailed\x1b[0m"), ("1", "failed")])
def test_states_have_colours_unless_no_color_is_set(
    no_color: str, shown: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    monkeypatch.setenv("NO_COLOR", no_color)
    print_rows(Namespace(), [{"status": "failed"}], ["status"])
    assert capsys.readouterr().out.splitlines()[1] == shown


async def test_the_status_of_a_cluster_fits_one_screen(
    observed: ObservedNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    lines = (await typed(capsys, observed.urls, "cluster", "status")).out.splitlines()
    assert ": 1 of 1 member connected; the leader is " in lines[0]
    assert len(lines) < 24
    assert all(len(line) <= 80 for line in lines if not line.startswith("warning: "))


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (0.0004, "1ms"), (1.5, "1.5s"), (200, "3m 20s"), (86_401, "1d"), (-2, "-2s")],
)
def test_durations(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.real
async def test_a_backup_reports_its_bytes_while_it_is_taken_and_read(
    quorate_node: str, tmp_path: Path
) -> None:
    reports: dict[str, tuple[int, int | None]] = {}
    DISPLAY.set(lambda title: nullcontext(lambda *state: reports.update({title: state})))
    file = tmp_path / "backup.tar"
    async with Client(quorate_node) as client:
        manifest = await client.backups.save(file)
    assert await asyncio.to_thread(backup_main, ["verify", str(file)]) == 0
    size = file.stat().st_size
    parts = sum(each["bytes"] for each in manifest["parts"].values())
    assert reports == {"downloading": (size, size), "reading the backup": (parts, parts)}


SCRIPT = """
import sys
import quorate.cli.processes.worker, quorate.worker
from quorate.cli import main
for command in ("submit simulate", "jobs list --no-json", "cluster status --no-json", "why 99"):
    main([*command.split(), "--nodes", sys.argv[1]])
sys.exit("rich" in sys.modules)
"""


@pytest.mark.real
async def test_scripts_and_workers_do_not_import_rich(quorate_node: str) -> None:
    command = [sys.executable, "-c", SCRIPT, quorate_node]
    ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "quorate: no job has the id 99\n")


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("flags", [(), ("--follow",)])
async def test_only_a_terminal_sets_a_log_apart(
    retries: int,
    flags: tuple[str, ...],
    app: Scheduler,
    observed: ObservedNode,
    start_worker: StartWorker,
    capsys: Capture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @app.task(max_retries=retries, retry={"base_seconds": 0.001})
    async def greet(ctx: Context) -> None:
        ctx.log("\x1b[1mhello\nforged")
        raise ValueError

    await start_worker(app)
    await observed.finished((await greet.submit()).id)
    command = ("jobs", "logs", "1", "--no-json", *flags)
    piped = (await typed(capsys, observed.urls, *command)).out.splitlines()
    assert "forged" in piped and "\x1b[1mhello" in "".join(piped)
    assert "  forged" not in piped
    use_terminal(monkeypatch)
    shown = (await typed(capsys, observed.urls, *command)).out.splitlines()
    assert "  | forged" in shown
    assert all(line.startswith(("  | ", "--- attempt ")) for line in shown)


@pytest.mark.parametrize("is_found", [True, False])
def test_the_report_of_a_replay_has_one_string_for_each_line(is_found: bool) -> None:
    at = "2026-01-01T10:00:00Z"
    change = {"at": at, "by": None, "what": "paused queue mail"}
    result = {
        "until": "paused(mail)",
        "found": is_found,
        "did": [change],
        "before": [change],
        "submitted": [{"jobs": 2, "task": "send", "by": None}],
        "times": 1,
        "index": 7,
        "alike": [],
        **dict.fromkeys(("at", "first_at", "already_at", "log_from"), at),
    }
    lines = [*replay_lines(result)]
    assert "" in lines
    assert "\n" not in "".join(lines)
