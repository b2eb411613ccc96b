"""Tests assorted CLI commands, mainly those that act on several items. Such a command processes
every item and reports each one that fails."""

import asyncio
import json
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import fields

from quorate import Client
from quorate.cli import command_helpers as irreversible
from quorate.cli import main
from quorate.cli.schedules.definition_file import READ_ONLY_FIELDS
from quorate.errors import NotFound, QuorateError
from quorate.testing import local_node
from quorate.wire.schedules import ScheduleRequest, ScheduleView
from quorate.wire.tenants import Quotas

Cli = Callable[..., Awaitable[tuple[int, list[Any], str]]]


@pytest.fixture
async def url() -> AsyncIterator[str]:
    async with local_node() as url:
        yield url


@pytest.fixture
def cli(url: str, capsys: pytest.CaptureFixture[str]) -> Cli:
    """Runs one command in a thread, and returns its exit code, its JSON rows and its stderr."""

    async def run(*argv: str) -> tuple[int, list[Any], str]:
        code = await asyncio.to_thread(main, [*argv, "--json", "--nodes", url])
        printed = capsys.readouterr()
        return code, [json.loads(line) for line in printed.out.splitlines()], printed.err

    return run


async def test_jobs_behind_an_unknown_one_are_cancelled_too(url: str, cli: Cli) -> None:
    async with Client(url) as client:
        first, second = [(await client.submit("t")).id for _ in range(2)]
        code, rows, err = await cli("jobs", "cancel", first, "9999", second)
        assert (code, [row["job_id"] for row in rows]) == (1, [first, second])
        assert err == "quorate: job 9999: no job has this id\n"
        assert await client.handle(second).status() == "cancelled"
        code, rows, err = await cli("jobs", "retry", first, "9999")
        assert (code, rows, err.count("\n")) == (1, [], 2)
        assert f"quorate: job {first}: " in err


async def test_bulk_cancellation_shows_the_count_and_can_be_aborted(
    url: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    stops = [True, True, False, False]

    def pause(seconds: float) -> None:
        assert seconds == 3
        if stops.pop(0):
            raise KeyboardInterrupt

    monkeypatch.setattr(irreversible.time, "sleep", pause)

    async def run(*argv: str) -> tuple[int, str]:
        code = await asyncio.to_thread(main, [*argv, "--nodes", url])
        found = capsys.readouterr()
        told.append(found.err.strip())
        return code, found.out

    told: list[str] = []
    async with Client(url) as client:
        for _ in range(3):
            await client.submit("t", queue="q")
        await client.submit("u", queue="q")
        cancel, purge = ("jobs", "cancel", "--name", "t"), ("queues", "purge", "q")
        assert await run(*cancel) == (1, "3 jobs match; nothing was changed\n")
        assert await run(*purge) == (1, "nothing was changed\n")
        assert (await client.queues.get("q")).ready == 4
        code, text = await run(*cancel)
        assert (code, text.splitlines()[0]) == (0, "cancelled 3 jobs")
        assert text.splitlines()[1].startswith("to undo this within an hour: quorate undo ")
        assert (await run(*purge))[1].startswith("cancelled 1 job of queue q\nto undo this")
        assert told == [
            f"quorate: about to cancel {what} in 3 s; press Ctrl-C to abort"
            for what in ("3 jobs", "4 jobs of queue q", "3 jobs", "1 job of queue q")
        ]
        assert await run(*cancel, "--yes") == (0, "cancelled 0 jobs\n")
        assert await run(*purge, "--yes") == (0, "cancelled 0 jobs of queue q\n")


async def test_deleting_a_name_that_is_no_tenant_deletes_nothing(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Client(url) as client:
        job = await client.submit("t", queue="dead.mail", queue_timeout=0.01)
        with pytest.raises(QuorateError):
            await job.result(30)
        assert await asyncio.to_thread(main, ["access", "delete", "dead", "--nodes", url]) == 1
        assert "no tenant is named dead" in capsys.readouterr().err
        assert [each.queue for each in (await client.dlq.list()).items] == ["dead.mail"]


async def test_a_client_refuses_to_delete_an_unknown_tenant(url: str) -> None:
    async with Client(url) as client:
        await client.access.set_quotas("red", Quotas(jobs=5))
        await client.access.delete_tenant("red")
        with pytest.raises(NotFound, match="no tenant is named red"):
            await client.access.delete_tenant("red")


async def test_submit_tells_a_terminal_why_the_job_cannot_start(
    url: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    async with Client(url) as client:
        await client.queues.pause("mail", note="provider down")
    submit = ("submit", "send", "--queue", "mail", "--nodes", url)
    assert await asyncio.to_thread(main, [*submit]) == 0
    printed = capsys.readouterr()
    assert printed.out == "submitted job 1\n"
    paused, no_worker = printed.err.splitlines()
    assert paused.startswith("quorate: job 1 waits: queue mail is paused since 2")
    assert no_worker == "quorate: job 1 waits: no worker serves queue mail and runs send"
    assert await asyncio.to_thread(main, [*submit, "--json"]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("verb", ["cancel", "retry"])
async def test_a_filter_without_a_value_does_not_mean_all(url: str, cli: Cli, verb: str) -> None:
    """An unset shell variable expands to such an empty value."""
    async with Client(url) as client:
        job = await client.submit("t", queue="q")
        code, rows, err = await cli("jobs", verb, "--queue", "", "--name", "t")
        assert (code, rows) == (2, [])
        assert err == "quorate: --queue is empty: give a value, or omit the flag\n"
        assert await job.status() == "pending"


async def test_an_api_key_with_an_empty_queue_list_is_refused(cli: Cli) -> None:
    code, rows, err = await cli("access", "create", "ci", "--role", "worker", "--queues", "")
    assert (code, rows, "--queues has an empty name" in err) == (2, [], True)


async def test_an_outage_skips_the_remaining_ids(capsys: pytest.CaptureFixture[str]) -> None:
    nowhere = ("--nodes", "http://127.0.0.1:1", "--retry-seconds", "0.1")
    assert await asyncio.to_thread(main, ["jobs", "cancel", "1", "2", "3", *nowhere]) == 1
    err = capsys.readouterr().err
    assert (err.count("\n"), "job 1: cannot reach" in err) == (1, True)
    assert err.endswith("; not tried: 2, 3\n")


@pytest.mark.parametrize("verb", ["replay", "purge"])
async def test_unknown_dead_letters_are_reported(cli: Cli, verb: str) -> None:
    code, rows, err = await cli("dlq", verb, "9999", "x")
    assert (code, rows[0]["count"], err.count("\n")) == (1, 0, 2)
    assert "quorate: job 9999: " in err
    assert "quorate: job x: " in err


async def test_more_dead_letters_than_one_answer_has_are_listed(url: str, cli: Cli) -> None:
    async with Client(url) as client:
        jobs = [{"name": "t", "queue_timeout_seconds": 0.001}] * 501
        await client.transport.json("POST", "/v1/jobs/batch", jobs)
        async with asyncio.timeout(10):
            while (await client.transport.json("GET", "/v1/stats"))["dead_letters"] < 501:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    for limit, found in ((1000, 501), (501, 501), (2, 2)):
        code, rows, err = await cli("dlq", "list", "--limit", str(limit))
        assert (code, len({row["job_id"] for row in rows}), err) == (0, found, "")


def schedules(path: Path, *entries: dict[str, Any]) -> str:
    path.write_text(json.dumps({"schedules": entries}))
    return str(path)


DAILY = {"name": "t", "schedule": "@daily"}


async def test_a_file_with_a_bad_schedule_changes_nothing(
    url: str, cli: Cli, tmp_path: Path
) -> None:
    bad = {"id": "b", "name": "t", "schedule": "99 99 * * *"}
    file = schedules(tmp_path / "s.json", {"id": "a", **DAILY}, bad, {"id": "c", **DAILY})
    code, rows, err = await cli("schedules", "apply", "--file", file)
    assert (code, rows) == (1, [])
    assert "quorate: schedule b: " in err
    assert err.endswith(
        "quorate: nothing was applied, because some schedules in the file were refused\n"
    )
    async with Client(url) as client:
        assert await client.schedules.list() == []


async def test_a_schedule_refused_when_stored_does_not_block_the_others(
    cli: Cli, tmp_path: Path
) -> None:
    noted = {"id": "b", **DAILY, "note": "a note without a pause"}
    file = schedules(tmp_path / "s.json", {"id": "a", **DAILY}, noted, {"id": "c", **DAILY})
    code, rows, err = await cli("schedules", "apply", "--file", file)
    assert (code, [row["schedule_id"] for row in rows]) == (1, ["a", "c"])
    assert "quorate: schedule b: " in err


async def test_a_stored_schedule_whose_time_has_passed_may_stand_in_the_file(
    cli: Cli, tmp_path: Path
) -> None:
    soon = (datetime.now(UTC) + timedelta(seconds=3)).isoformat()
    once = {"id": "once", "name": "t", "at": [soon]}
    file = schedules(tmp_path / "s.json", once, {"id": "a", **DAILY})
    assert (await cli("schedules", "apply", "--file", file))[0] == 0
    await asyncio.sleep(3.1)
    code, rows, err = await cli("schedules", "apply", "--file", file)
    assert (code, [row["outcome"] for row in rows], err) == (0, ["unchanged", "unchanged"], "")


async def test_a_duplicate_id_in_a_file_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = schedules(tmp_path / "s.json", {"id": "a", **DAILY}, {"id": "a", **DAILY})
    assert await asyncio.to_thread(main, ["schedules", "apply", "--file", file]) == 2
    assert capsys.readouterr().err == f"quorate: {file}: two schedules have the id a\n"


async def test_an_entry_without_an_id_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = schedules(tmp_path / "s.json", {"id": "a", **DAILY}, DAILY)
    assert await asyncio.to_thread(main, ["schedules", "apply", "--file", file]) == 2
    assert capsys.readouterr().err == f"quorate: {file}: schedule 2 has no `id`\n"
    file = schedules(tmp_path / "s.json", {"id": "a", "schedule": "@daily"})
    assert await asyncio.to_thread(main, ["schedules", "apply", "--file", file]) == 2
    assert capsys.readouterr().err == f"quorate: {file}: schedule 1 (a) has no `name`\n"


async def test_changing_one_setting_keeps_the_others(url: str, cli: Cli) -> None:
    async with Client(url) as client:
        await client.upgrade()
    await cli("access", "quotas", "red", "--jobs", "50", "--bytes", "5MB")
    await cli("access", "quotas", "red", "--submissions", "none")
    await cli("access", "quotas", "red", "--bytes", "none")
    await cli("access", "quotas", "red", "--running", "7")
    _, rows, _ = await cli("access", "tenants")
    used = next(row for row in rows if row["name"] == "red")
    assert [used[name] for name in ("pending", "jobs_max", "running", "running_max")] == [
        0, 50, 0, 7
    ]  # fmt: skip
    code, rows, _ = await cli("access", "quotas", "red")
    quotas = {name: most for name, most in rows[0]["quotas"].items() if most is not None}
    assert (code, quotas) == (0, {"jobs": 50, "running": 7})
    assert (await cli("queues", "order", "mail", "--aging", "5min"))[1][0]["aging_seconds"] == 300
    assert (await cli("queues", "stick", "mail", "customer"))[1][0]["sticky_by"] == "customer"
    assert (await cli("queues", "stick", "mail", "none"))[1][0]["sticky_by"] is None
    windows = ("queues", "windows", "mail")
    (view,) = (await cli(*windows, "sat@22:00-06:00", "--timezone", "Asia/Tokyo"))[1]
    assert view["windows"] == [{"from": "22:00", "to": "06:00", "weekdays": ["sat"]}]
    assert (await cli(*windows, "off_peak"))[1][0]["timezone"] == "Asia/Tokyo"
    assert (await cli(*windows, "none"))[1][0]["windows"] is None
    limited = await cli("tasks", "limit", "pay", "--breaker", "5", "--probe-seconds", "2min")
    assert limited[1][0]["probe_seconds"] == 120
    code, _, err = await cli("queues", "order", "mail", "--aging", "soon")
    assert (code, "or none" in err) == (2, True)


async def test_times_are_taken_as_previews_print_them(cli: Cli) -> None:
    await cli("schedules", "apply", "x", "t", "--cron", "0 9 * * *", "--timezone", "Europe/Berlin")
    start = ("--after", "2024-03-01 00:00 UTC", "--count", "3")
    local = [run["local"] for run in (await cli("schedules", "next", "x", *start))[1][0]["next"]]
    assert local[0] == "2024-03-01T09:00:00+01:00[Europe/Berlin]"
    cron = ("--cron", "0 9 * * *", "--timezone", "Europe/Berlin")
    code, rows, err = await cli("schedules", "preview", *cron, "--after", local[0], "--count", "1")
    assert (code, rows[0]["next"][0]["local"]) == (0, local[1]), err
    code, rows, err = await cli("schedules", "backfill", "x", local[0], local[2], "--dry-run")
    assert (code, rows[0]["count"]) == (0, 2), err
    assert (await cli("schedules", "runs", "x", "--nominal", local[0])) == (0, [], "")


def test_answered_lists_exactly_the_response_only_fields_of_a_schedule() -> None:
    answered, asked = (
        {field.encode_name for field in fields(kind)} for kind in (ScheduleView, ScheduleRequest)
    )
    assert answered - asked == READ_ONLY_FIELDS


async def test_schedules_that_were_listed_can_be_applied(cli: Cli, tmp_path: Path) -> None:
    """The output of `schedules list` is valid input for `schedules apply --file`."""
    cron = ("--cron", "0 9 * * *", "--window", "22:00-06:00", "--start-at", "2030-01-01T00:00:00Z")
    await cli("schedules", "apply", "one", "t", *cron, "--payload", '{"x": null}', "--tag", "a")
    await cli("schedules", "apply", "two", "t", "--every", "10m", "--jitter", "5s")
    await cli("schedules", "pause", "two", "--note", "later")
    _, rows, _ = await cli("schedules", "list")
    file = tmp_path / "schedules.json"
    for count in (2, 1):
        file.write_text("\n".join(map(json.dumps, rows[:count])))
        code, applied, _ = await cli("schedules", "apply", "--file", str(file))
        assert (code, [row["outcome"] for row in applied]) == (0, ["unchanged"] * count)
    await cli("schedules", "delete", "one")
    _, applied, _ = await cli("schedules", "apply", "--file", str(file))
    assert [row["outcome"] for row in applied] == ["created"]
    _, again, _ = await cli("schedules", "list")
    new = {name: again[0][name] for name in ("created_at", "version")}
    assert again[0] == rows[0] | new


@pytest.mark.real
@pytest.mark.skipif(shutil.which("curl") is None, reason="the line for a crontab needs curl")
async def test_a_checkin_reaches_another_node_while_one_is_down(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Client(url) as client:
        await client.transport.json("PUT", "/v1/checkins/backup", {"every_seconds": 3600})
        words = ["checkins", "command", "backup", "--json", "--nodes", f"http://127.0.0.1:9,{url}"]
        await asyncio.to_thread(main, words)
        command = json.loads(capsys.readouterr().out)["command"]
        for work, is_heard in (("false", False), ("true", True)):
            shell = await asyncio.create_subprocess_shell(f"{work} && {command} 2> /dev/null")
            assert (await shell.wait() == 0) is is_heard
            assert ((await client.checkins.get("backup")).heard_at is not None) is is_heard


async def test_the_dry_run_of_a_cancellation_counts_the_dependents(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_JSON", "0")
    async with local_node() as url, Client(url) as client:
        first = await client.submit("t")
        await client.submit("u", depends_on=[first.id])
        await asyncio.to_thread(main, ["jobs", "cancel", first.id, "--dry-run", "--nodes", url])
    assert "1 dependent job would end too" in "".join(capsys.readouterr())
