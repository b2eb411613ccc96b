"""Tests `quorate schedules`: the requests that its flags produce, and its output."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from observed_nodes import ObservedNode

from cluster.actors.workers.connection_types import AttemptError
from quorate.cli import main
from quorate.cli.schedules.commands import format_recent_runs, format_trigger

Cli = Callable[..., Awaitable[tuple[int, str]]]


@pytest.fixture
def cli(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Cli:
    """Runs a command as if at a terminal (unless `json`), and returns its exit code and output."""

    async def run(*argv: str, json: bool = False) -> tuple[int, str]:
        monkeypatch.setattr(sys.stdout, "isatty", lambda: not json)
        nodes = ["--nodes", ",".join(observed.urls)]
        code = await asyncio.to_thread(main, ["schedules", *argv, *nodes])
        printed = capsys.readouterr()
        return code, printed.out + printed.err

    return run


def sent(observed: ObservedNode) -> tuple[str, str, Any]:
    """The last request that was no GET."""
    request = observed.writes[-1]
    return request.method, request.path, request.json


async def test_flags_become_the_fields_of_the_request(observed: ObservedNode, cli: Cli) -> None:
    for name in ("de", "bank"):
        await observed.api("POST", "/v1/calendars", {"name": name, "days": ["2027-03-27"]})
    code, out = await cli(
        "create", "report", "--id", "nightly", "--cron", "30 2 * * *", "--timezone",
        "Europe/Berlin", "--dst-gap", "skip", "--calendar", "de", "--calendar", "bank",
        "--on-holiday", "next", "--window", "mon,fri@22:00-06:00", "--blackout", "12:00-13:00",
        "--blackout", "2026-12-24T00:00:00Z/2026-12-27T00:00:00Z", "--except", "0 0 1 1 *",
        "--start-at", "2027-01-01T00:00:00Z", "--max-executions", "3", "--jitter", "5m",
        "--overlap", "buffer_one", "--catchup", "all", "--catchup-window", "1h",
        "--catchup-max-runs", "7", "--payload", '{"a": 1}', "--queue", "q", "--priority", "high",
        "--max-retries", "0", "--timeout", "90s", "--tag", "x", "--paused", "--note", "not yet",
    )  # fmt: skip
    assert (code, "created schedule nightly: At 02:30" in out) == (0, True)
    assert sent(observed) == (
        "POST",
        "/v1/schedules",
        {
            "name": "report",
            "id": "nightly",
            "schedule": "30 2 * * *",
            "timezone": "Europe/Berlin",
            "dst": {"gap": "skip"},
            "calendars": ["de", "bank"],
            "on_holiday": "next",
            "windows": [{"from": "22:00", "to": "06:00", "weekdays": ["mon", "fri"]}],
            "blackouts": [
                {"from": "12:00", "to": "13:00"},
                {"from": "2026-12-24T00:00:00Z", "to": "2026-12-27T00:00:00Z"},
            ],
            "except": [{"schedule": "0 0 1 1 *"}],
            "start_at": "2027-01-01T00:00:00.000Z",
            "max_executions": 3,
            "jitter_seconds": 300.0,
            "overlap": "buffer_one",
            "catchup": "all",
            "catchup_window_seconds": 3600.0,
            "catchup_max_runs": 7,
            "payload": {"a": 1},
            "queue": "q",
            "priority": "high",
            "max_retries": 0,
            "timeout_seconds": 90.0,
            "tags": ["x"],
            "paused": True,
            "note": "not yet",
        },
    )


async def test_apply_and_change(observed: ObservedNode, cli: Cli) -> None:
    assert await cli("apply", "x", "t", "--every", "5m", "--window", "off_peak") == (
        0,
        "created schedule x: the first run is 2026-11-18T22:00:00.000Z\n",
    )
    assert sent(observed)[2] == {"name": "t", "every_seconds": 300.0, "windows": "off_peak"}
    code, out = await cli("apply", "x", "t", "--every", "5m", "--window", "off_peak")
    assert (code, out) == (0, "unchanged schedule x: nothing changed\n")
    code, _ = await cli("change", "x", "--cron", "@daily", "--unset", "windows", "--name", "u")
    assert (code, sent(observed)) == (
        0,
        ("PATCH", "/v1/schedules/x", {"schedule": "@daily", "windows": None, "name": "u"}),
    )
    assert (await cli("change", "x", "--queue", "q", "--if-version", "2"))[0] == 0
    code, out = await cli("change", "x", "--queue", "r", "--if-version", "2")
    assert (code, "version 3" in out) == (1, True)


@pytest.mark.parametrize("kind", ["toml", "json"])
async def test_files_are_applied(
    observed: ObservedNode, cli: Cli, tmp_path: Path, kind: str
) -> None:
    path = tmp_path / f"schedules.{kind}"
    several = [
        {"id": "a", "name": "t", "schedule": "@daily", "dst": {"gap": "skip"}},
        {"id": "b", "name": "t", "every_seconds": 5},
    ]
    text = json.dumps({"schedules": several})
    if kind == "toml":
        text = (
            '[[schedules]]\nid = "a"\nname = "t"\nschedule = "@daily"\ndst = { gap = "skip" }\n'
            '[[schedules]]\nid = "b"\nname = "t"\nevery_seconds = 5\n'
        )
    path.write_text(text)
    code, out = await cli("apply", "--file", str(path), json=True)
    assert (code, [json.loads(line)["outcome"] for line in out.splitlines()]) == (
        0,
        ["created", "created"],
    )
    assert (await observed.schedule("a"))["dst"]["gap"] == "skip"
    assert (await cli("apply", "--file", str(path), "--queue", "q"))[0] == 2
    path.write_text(json.dumps(several[1]) if kind == "json" else 'id = "b"\nname = "t"\n')
    assert (await cli("apply", "--file", str(path), "--every", "7"))[0] == 0
    assert sent(observed)[2]["every_seconds"] == 7


@pytest.mark.parametrize(
    ("argv", "text"),
    [
        (("create", "t"), "exactly one of --cron, --every and --at"),
        (("create", "t", "--cron", "@daily", "--every", "5"), "exactly one"),
        (("create", "t", "--every", "soon"), "duration"),
        (
            ("create", "t", "--cron", "@daily", "--window", "22:00"),
            "not a valid time window",
        ),
        (("create", "t", "--cron", "@daily", "--overlap", "perhaps"), "invalid choice"),
        (("create", "t", "--cron", "@daily", "--payload", "{"), "is not JSON"),
        (("apply", "--cron", "@daily"), "name the schedule and its task"),
        (("apply", "--file", "missing.toml"), "cannot read missing.toml"),
        (("change", "x"), "nothing to change"),
        (("change", "x", "--queue", "q", "--unset", "queue"), "both given and named in --unset"),
        (("preview",), "exactly one"),
        (("stop-backfill", "x", "0"), "at least 1"),
    ],
)
async def test_wrong_usage_is_code_2(cli: Cli, argv: tuple[str, ...], text: str) -> None:
    code, out = await cli(*argv)
    assert (code, text in out) == (2, True), out


async def test_the_output_of_next_diff_and_preview(observed: ObservedNode, cli: Cli) -> None:
    await observed.api("POST", "/v1/calendars", {"name": "de", "days": ["2027-03-27"]})
    berlin = ("--cron", "30 2 * * *", "--timezone", "Europe/Berlin")
    await cli("apply", "x", "t", *berlin, "--calendar", "de")
    after = ("--after", "2027-03-26T12:00:00Z")
    assert await cli("next", "x", "--count", "2", "--omitted", *after) == (
        0,
        "At 02:30, not on holidays of de (Europe/Berlin).\n"
        "UTC                       LOCAL                                     RUNS  NOTE\n"
        "2027-03-27T01:30:00.000Z  2027-03-27T02:30:00+01:00[Europe/Berlin]  no    "
        "2027-03-27 is a holiday: skipped\n"
        "2027-03-28T01:00:00.000Z  2027-03-28T03:00:00+02:00[Europe/Berlin]  -     "
        "02:30 does not exist on 2027-03-28, runs at 03:00\n",
    )
    _, out = await cli("diff", "x", "--cron", "0 1 * * *", "--unset", "timezone", "--count", "2")
    assert out.splitlines()[:2] == [
        "now:   At 02:30, not on holidays of de (Europe/Berlin).",
        "then:  At 01:00, not on holidays of de (UTC).",
    ]
    assert "- 2026-11-19T01:30:00.000Z  2026-11-19T02:30:00+01:00[Europe/Berlin]\n" in out
    assert "+ 2026-11-19T01:00:00.000Z  2026-11-19T01:00:00+00:00[UTC]\n" in out

    async def cut_short(request: web.Request) -> web.Response:
        return web.json_response({"explanation": "At night.", "next": [], "complete": False})

    observed.scripted["/v1/schedules/preview"] = cut_short
    code, out = await cli("preview", *berlin)
    assert (code, "the search stopped at its limit" in out) == (0, True)
    assert sent(observed)[2] == {"schedule": "30 2 * * *", "timezone": "Europe/Berlin", "count": 10}


async def test_runs_beside_the_plan(observed: ObservedNode, cli: Cli) -> None:
    await cli("apply", "x", "t", "--cron", "30 2 * * *")
    assert await cli("trigger", "x", "--payload", "[1]", "--overlap", "allow_all") == (
        0,
        "submitted job 1\n",
    )
    assert sent(observed)[2] == {"payload": [1], "overlap": "allow_all"}
    code, out = await cli("trigger", "x", "--overlap", "skip")
    assert (code, "skipped" in out) == (0, True)
    span = ("2026-01-01T00:00:00.000Z", "2026-01-04T00:00:00.000Z")
    code, out = await cli("backfill", "x", *span, "--dry-run")
    assert (code, out.splitlines()[-1]) == (0, "2026-01-03T02:30:00.000Z")
    code, out = await cli("backfill", "x", *span, "--per-minute", "6", "--overlap", "skip")
    assert out == "backfill 1 of schedule x: 3 runs\n"
    options = {"overlap": "skip", "per_minute": 6, "confirm": "if_unmarked"}
    assert sent(observed)[2] == {"from": span[0], "to": span[1], **options}
    assert "running" in (await cli("backfills", "x"))[1]
    assert (await cli("stop-backfill", "x", "1"))[0] == 0
    assert "left out: another run was still active" in (await cli("timeline", "x"))[1]
    assert "\n1 " in (await cli("runs", "x", "--nominal", "2026-11-18T11:06:40Z"))[1]
    await cli("pause", "x", "--note", "why")
    observed.api.node.wall.advance(2 * 86_400_000)
    assert "the pause left out 2 runs" in (await cli("resume", "x"))[1]
    code, out = await cli("delete", "x")
    assert (code, out.splitlines()[0]) == (0, "deleted schedule x")


async def test_a_list_shows_triggers_and_how_the_last_runs_went(
    observed: ObservedNode, cli: Cli
) -> None:
    for name in "abc":
        await cli("apply", name, "t", "--every", "5m")
    api, worker = observed.api, await observed.api.worker()
    for job_id in (1, 2, 3, 4):
        await cli("trigger", "b", "--overlap", "allow_all")
        assert [job.job_id for job in await worker.take()] == [job_id]
    await api.node.registry.complete(worker.id, [1], [1], None, None)
    await api.node.registry.fail(worker.id, [AttemptError(2, 1, "Broken", "no", retryable=False)])
    await api("POST", "/v1/jobs/3/cancel")
    await api.node.registry.fail(worker.id, [AttemptError(3, 1, "cancelled", "", retryable=False)])
    observed.page_size = 2
    code, out = await cli("list")
    *table, legend = out.splitlines()
    assert (code, len(table)) == (0, 4)
    assert ". completed" in legend
    assert ("every 300 s" in out, ".Fc>" in out) == (True, True), out
    shown = (await cli("show", "b"))[1]
    assert ".Fc>" in shown
    assert "F failed" in shown
    listed = [json.loads(line) for line in (await cli("list", json=True))[1].splitlines()]
    assert [row["schedule_id"] for row in listed] == [*"abc"]
    assert [run["outcome"] for run in listed[1]["recent"]] == ["completed", "failed", "cancelled"]


def test_table_cells_for_triggers_and_recent_runs() -> None:
    assert (
        format_trigger({"schedule": "0 9 * * *", "timezone": "Europe/Berlin"})
        == "0 9 * * * Europe/Berlin"
    )
    assert format_trigger({"at": ["a", "b", "c"]}) == "a +2"
    assert format_trigger({"any_of": [], "explanation": "now and then"}) == "now and then"
    assert format_recent_runs({"recent": [], "running": 0}) is None


async def test_a_workflow_comes_from_a_template_or_a_file(
    observed: ObservedNode, cli: Cli, tmp_path: Path
) -> None:
    nightly = ("apply", "etl", "--cron", "@daily")
    await cli(*nightly, "--template", "t", "--param", "n=3", "--param", "d={{ quorate.run_date }}")
    parameters = {"n": 3, "d": "{{ quorate.run_date }}"}
    assert sent(observed)[2] == {"schedule": "@daily", "template": "t", "parameters": parameters}
    workflow = {"name": "etl", "steps": [{"id": "a", "name": "t"}]}
    (path := tmp_path / "etl.json").write_text(json.dumps(workflow))
    await cli(*nightly, "--workflow", str(path), "--keep-runs", "5")
    assert sent(observed)[2] == {"schedule": "@daily", "workflow": workflow, "keep_runs": 5}
    code, out = await cli(*nightly)
    assert (code, "--template or --workflow" in out) == (2, True)


async def test_waiting_ends_when_an_earlier_date_holds_a_backfill_back(cli: Cli) -> None:
    await cli("create", "t", "--id", "x", "--cron", "@daily", "--depends-on-past")
    await cli("backfill", "x", "2026-03-01", "2026-03-01")
    await cli("stop-backfill", "x", "1", "--cancel-runs")
    code, out = await cli("backfill", "x", "2026-03-02", "2026-03-03", "--wait")
    assert (code, "waits for an earlier date" in out) == (1, True)
    _, out = await cli("dates", "x")
    assert "it waits until 2026-03-01" in out and "its run was cancelled" in out
