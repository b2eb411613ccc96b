"""Tests the output of bulk commands and of undo. Progress is shown only on a terminal."""

import asyncio
import re
import sys
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.cli import main
from quorate.cli.output import complain
from quorate.cli.progress import DELAY_SECONDS, progress
from quorate.clients.resources.jobs import Jobs
from quorate.clients.resources.undo import TakeBackAnswer, Undo
from quorate.clients.transport import Transport
from quorate.errors import OutcomeUnknown, Unavailable
from quorate.wire.bulk_operations import ItemResult


@pytest.mark.real
@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_shows_the_count_the_rate_and_the_time_left(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    with progress(lambda: "", total=40_000) as tell:
        tell(10_000)
        for thread in threading.enumerate():
            if isinstance(thread, threading.Timer) and thread.interval == DELAY_SECONDS:
                thread.join()
        complain("a remark")
    shown, _, rest = capsys.readouterr().err.partition("quorate: a remark\n")
    assert bool(re.search(r"10,000 of 40,000 jobs, [\d,]+/s, .+ left", shown)) == is_terminal
    assert shown.endswith("\x1b[2K") if is_terminal else not shown  # It is erased first.
    assert not rest


@pytest.mark.parametrize(
    ("error", "done", "is_told"),
    [
        (KeyboardInterrupt(), 0, True),
        (OutcomeUnknown("gone"), 0, True),
        (Unavailable("away"), 0, False),  # nothing was done
        (Unavailable("away"), 10_000, True),
    ],
)
def test_an_interrupted_command_prints_how_to_undo_it(
    error: BaseException, done: int, is_told: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(type(error)), progress(lambda: "undo 7") as tell:
        if done:
            tell(done)
        raise error
    assert capsys.readouterr().err == "quorate: undo 7\n" * is_told


async def test_bulk_cancellation_continues_past_jobs_that_have_already_ended(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    gone, done = {"id": "1", "ok": False, "detail": "over"}, {"id": "2", "ok": True}
    answers = [
        {"items": [gone], "more": True},
        {"items": [done], "more": True, "undo": "7"},
        {"items": [done], "more": False, "undo": "7"},
    ]

    async def json(*_: Any, **__: Any) -> Any:
        return answers.pop(0)

    monkeypatch.setattr(Transport, "json", json)
    argv = ["jobs", "cancel", "--queue", "mail", "--json", "--nodes", "http://127.0.0.1:1"]
    assert await asyncio.to_thread(main, argv) == 0
    assert capsys.readouterr().out == '{"count":2,"undo":"7"}\n'


def test_undo_says_how_many_are_left_without_naming_thousands(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*_: Any, **__: Any) -> TakeBackAnswer:
        left = [ItemResult(str(n), False, None, "has_begun", "it has begun") for n in range(1_000)]
        return TakeBackAnswer(5, 3_631, left)

    async def get(_: Jobs, job_id: str) -> Any:
        if job_id != "0":
            raise Unavailable("its history is elsewhere")
        return SimpleNamespace(name="refund")

    monkeypatch.setattr(Jobs, "get", get)
    monkeypatch.setattr(Undo, "run", run)
    assert main(["undo", "7", "--nodes", "http://127.0.0.1:1"]) == 1
    said = capsys.readouterr().err.splitlines()
    assert said[:2] == [
        f"quorate: job {n} was not restored: it has begun" for n in ("0 (refund)", "1")
    ]
    assert (len(said), said[-1].split(";")[0]) == (21, "quorate: 3611 more jobs are not restored")


def test_a_repeated_undo_refers_to_the_earlier_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Somebody may have cancelled the same jobs again since."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for open_jobs, said in ((5, "5 restored"), (0, "5 were restored by an earlier undo")):

        async def run(*_: Any, dry_run: bool = False, left: int = open_jobs, **__: Any) -> Any:
            return TakeBackAnswer(left if dry_run else 5)

        monkeypatch.setattr(Undo, "run", run)
        assert main(["undo", "7", "--nodes", "http://127.0.0.1:1"]) == 0
        assert capsys.readouterr().out.split(";")[0].strip() == said


@pytest.mark.parametrize("lost", [2, 2_000])
@pytest.mark.parametrize(("flags", "code"), [([], 1), (["--dry-run"], 0)])
def test_an_undo_reports_the_jobs_that_were_not_kept(
    lost: int,
    flags: list[str],
    code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def run(*_: Any, **__: Any) -> TakeBackAnswer:
        return TakeBackAnswer(5, left_count=lost)

    monkeypatch.setattr(Undo, "run", run)
    assert main(["undo", "7", *flags, "--nodes", "http://127.0.0.1:1"]) == code
    (message,) = capsys.readouterr().err.splitlines()
    assert f"no room to keep {lost} of the jobs" in message
