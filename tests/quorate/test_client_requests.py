"""Tests that every argument of the client's methods reaches the request, and that a request is
sent again after a lost response only if that is harmless."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from datetime import date, datetime, time, timedelta, timezone
from typing import Any, NamedTuple

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import Client, QuorateError
from quorate.clients.resources.workflows import Run

NOON = datetime(2030, 1, 1, 12, tzinfo=timezone(timedelta(hours=2)))
NOON_TEXT = "2030-01-01T10:00:00.000Z"
LATER, LATER_TEXT = NOON + timedelta(days=1), "2030-01-02T10:00:00.000Z"
DAYS = date(2030, 1, 1), date(2030, 1, 5)
DAY_FIELDS = {"from": "2030-01-01", "to": "2030-01-05"}
PAGE = {"limit": 3, "cursor": "c", "consistency": "stale"}
RERUN = {"downstream": False, "only_failed": True, "graph": "current"}
LIMITS = {"concurrency": 2, "rate": "5/s", "burst": 3}
BREAKER = {"breaker": 4, "probe_seconds": 9}


class Case(NamedTuple):
    """A call and its request. `same` are keywords that keep their names and values in the request.
    `converted` maps further keywords to their value, and `fields` is what the other arguments
    become. The fields of a GET or a DELETE are in the query."""

    method: str
    arguments: tuple[Any, ...]
    request: str
    same: dict[str, Any] = {}  # noqa: RUF012
    converted: dict[str, Any] = {}  # noqa: RUF012
    fields: dict[str, Any] = {}  # noqa: RUF012
    is_resent: bool = True


JOBS = [
    Case(
        "jobs.list",
        (),
        "GET jobs",
        {"status": "failed", "queue": "q", "name": "n", "tag": "t", "description": "d", **PAGE},
        {
            "metadata": {"a": "b"},
            "key": "k",
            "keys": {"c": "d"},
            "created_after": NOON,
            "finished_before": LATER,
        },
        {
            "metadata": "a:b",
            "unique_key": "k",
            "limit_key": "c=d",
            "created_after": NOON_TEXT,
            "finished_before": LATER_TEXT,
        },
    ),
    Case("jobs.list", (), "GET jobs", {"created_before": NOON_TEXT, "finished_after": LATER_TEXT}),
    Case("jobs.get", ("7",), "GET jobs/7", {"wait": 1.5, "consistency": "stale"}),
    Case("jobs.steps", ("7",), "GET jobs/7/steps", {"from_step": "pay"}),
    Case("jobs.cancel", ("7",), "POST jobs/7/cancel", {"clean_up": False}),
    Case(
        "jobs.retry",
        ("7",),
        "POST jobs/7/retry",
        {"from_step": "pay", "failed_steps": "keep", "accept_changes": True, "payload": 0},
        {"timeout": "1m"},
        {"timeout_seconds": 60},
        is_resent=False,
    ),
    Case(
        "jobs.change", ("7",), "PATCH jobs/7", {"payload": [], "max_retries": 0, "release": "4f2c"}
    ),
    Case(
        "jobs.clone", ("7",), "POST jobs/7/clone", {"from_step": "pay", "payload": 1, "queue": "q"}
    ),
    Case(
        "jobs.cancel_many", (["7"],), "POST jobs/cancel", {"clean_up": False}, fields={"ids": ["7"]}
    ),
    Case(
        "jobs.cancel_many",
        (),
        "POST jobs/cancel",
        converted={"older_than_seconds": 0},
        fields={"filter": {"older_than_seconds": 0}},
        is_resent=False,
    ),
    Case(
        "jobs.retry_many", (["7"],), "POST jobs/retry", {"failed_steps": "repeat"}, is_resent=False
    ),
    Case("jobs.status_many", (["7"],), "POST jobs/status", fields={"ids": ["7"]}),
    Case("dlq.list", (), "GET dlq", {"queue": "q", "name": "n", **PAGE}),
    Case(
        "dlq.replay",
        (),
        "POST dlq/replay",
        {"payload": 1, "queue": "q", "failed_steps": "keep"},
        fields={"all": True},
        is_resent=False,
    ),
    Case("dlq.replay", ([],), "POST dlq/replay", fields={"ids": []}, is_resent=False),
    Case("dlq.purge", (), "POST dlq/purge", fields={"all": True}, is_resent=False),
    Case("dlq.purge", (["7"],), "POST dlq/purge", fields={"ids": ["7"]}, is_resent=False),
]
CONTROLS = [
    Case(
        "queues.change",
        ("q",),
        "PATCH queues/q",
        {
            **LIMITS,
            "jobs_max": None,
            "fair_by": "a",
            "sticky_by": "b",
            "weight": 7,
            "aging_seconds": 8,
            "by_deadline": True,
        },
    ),
    Case("queues.pause", ("q",), "PATCH queues/q", {"note": "n"}, fields={"paused": True}),
    Case("queues.resume", ("q",), "PATCH queues/q", fields={"paused": False}),
    Case("queues.purge", ("q",), "POST queues/q/purge", is_resent=False),
    Case(
        "task_names.change",
        ("t",),
        "PATCH tasks/t",
        {**LIMITS, **BREAKER, "paused": False, "note": "n"},
    ),
    Case("task_names.pause", ("t",), "POST tasks/t/pause", {"note": "n"}),
    Case("task_names.resume", ("t",), "POST tasks/t/resume"),
    Case(
        "task_names.open_breaker",
        ("t",),
        "POST tasks/t/breaker",
        {"note": "n"},
        fields={"open": True},
    ),
    Case("task_names.close_breaker", ("t",), "POST tasks/t/breaker", fields={"open": False}),
    Case("task_names.forget", ("t",), "DELETE tasks/t/options"),
    Case("limits.set", ("k", "a/b"), "PUT limits/k/a%2Fb", {**LIMITS, **BREAKER, "weight": 7}),
    Case("limits.get", ("k", "v"), "GET limits/k/v", {"consistency": "stale"}),
    Case("limits.pause", ("k", "v"), "POST limits/k/v/pause", {"note": "n"}),
    Case("limits.resume", ("k", "v"), "POST limits/k/v/resume"),
    Case(
        "limits.open_breaker",
        ("k", "v"),
        "POST limits/k/v/breaker",
        {"note": "n"},
        fields={"open": True},
    ),
    Case("limits.close_breaker", ("k", "v"), "POST limits/k/v/breaker", fields={"open": False}),
    Case("limits.delete", ("k", "v"), "DELETE limits/k/v"),
    Case(
        "workers.release",
        ("p", 2),
        "POST workers/release",
        fields={"pool": "p", "count": 2},
        is_resent=False,
    ),
    Case("workers.release", ("p",), "POST workers/release", {"keep": 0}),
]
SCHEDULES = [
    Case(
        "schedules.create",
        ("t",),
        "POST schedules",
        {"id": "s", "payload": None, "paused": True, "max_executions": 2},
        {
            "every": "1h",
            "anchor": NOON,
            "end_at": LATER,
            "jitter": "1m",
            "catchup_window": "2h",
            "except_": ["0 0 * * *", {"every": "1d"}],
        },
        {
            "name": "t",
            "every_seconds": 3_600,
            "anchor": NOON_TEXT,
            "end_at": LATER_TEXT,
            "jitter_seconds": 60,
            "catchup_window_seconds": 7_200,
            "except": [{"schedule": "0 0 * * *"}, {"every_seconds": 86_400}],
        },
    ),
    Case(
        "schedules.put",
        ("s", "t"),
        "PUT schedules/s",
        {"payload": 1},
        {
            "at": NOON,
            "windows": ["mon,fri@08:00-18:00", (time(22), time(6, 0, 30))],
            "blackouts": [(NOON, LATER)],
        },
        {
            "at": [NOON_TEXT],
            "windows": [
                {"from": "08:00", "to": "18:00", "weekdays": ["mon", "fri"]},
                {"from": "22:00:00", "to": "06:00:30"},
            ],
            "blackouts": [{"from": NOON_TEXT, "to": LATER_TEXT}],
        },
    ),
    Case(
        "schedules.change",
        ("s",),
        "PATCH schedules/s",
        {"end_at": None},
        {"timeout": None, "if_version": 0},
        {"timeout_seconds": None},
        is_resent=False,
    ),
    Case("schedules.pause", ("s",), "POST schedules/s/pause", {"note": "n"}),
    Case(
        "schedules.trigger",
        ("s",),
        "POST schedules/s/trigger",
        {
            "payload": 0,
            "queue": "q",
            "priority": 2,
            "max_retries": 0,
            "overlap": "skip",
            "allow_partial": True,
        },
        {"timeout": "1m"},
        {"timeout_seconds": 60},
        is_resent=False,
    ),
    Case(
        "schedules.backfill",
        ("s", *DAYS),
        "POST schedules/s/backfill",
        {
            "overlap": "skip",
            "per_minute": 2,
            "note": "n",
            "max_parallel": 3,
            "order": "newest_first",
            "skip_succeeded": True,
            "current_timing": True,
        },
        fields=DAY_FIELDS,
        is_resent=False,
    ),
    Case(
        "schedules.backfill",
        ("s", NOON, LATER),
        "POST schedules/s/backfill",
        {"dry_run": True},
        fields={"from": NOON_TEXT, "to": LATER_TEXT},
    ),
    Case(
        "schedules.rerun",
        ("s", *DAYS, "load"),
        "POST schedules/s/rerun",
        {**RERUN, "max_parallel": 3},
        fields={**DAY_FIELDS, "steps": ["load"]},
        is_resent=False,
    ),
    Case(
        "schedules.rerun",
        ("s", *DAYS),
        "POST schedules/s/rerun",
        {"ignore_missing": True, "dry_run": True},
    ),
    Case(
        "schedules.rerun_stale",
        ("s", *DAYS),
        "POST schedules/s/rerun-stale",
        {"downstream": False, "max_parallel": 3, "dry_run": True},
        fields=DAY_FIELDS,
    ),
    Case(
        "schedules.skip",
        ("s", *DAYS),
        "POST schedules/s/skip",
        {"dry_run": True},
        fields=DAY_FIELDS,
    ),
    Case(
        "schedules.stop_backfill", ("s", 4), "DELETE schedules/s/backfills/4", {"cancel_runs": True}
    ),
    Case("schedules.stop_backfill", ("s", 4), "DELETE schedules/s/backfills/4"),
    Case(
        "schedules.dates",
        ("s", *DAYS),
        "GET schedules/s/dates",
        {"status": "failed", "steps": True, **PAGE},
        fields=DAY_FIELDS,
    ),
    Case(
        "schedules.next",
        ("s",),
        "GET schedules/s/next",
        {"count": 3, "after": NOON_TEXT, "omitted": True},
    ),
    Case(
        "schedules.preview",
        (),
        "POST schedules/preview",
        {
            "schedule": "H * * * *",
            "id": "s",
            "count": 3,
            "after": NOON_TEXT,
            "omitted": True,
            "timezone": "UTC",
        },
    ),
    Case("schedules.runs", ("s",), "GET schedules/s/runs", {"nominal": NOON_TEXT, **PAGE}),
    Case("schedules.timeline", ("s",), "GET schedules/s/timeline", {"limit": 3}),
]
WORKFLOWS = [
    Case(
        "workflows.submit",
        ("w", []),
        "POST workflows",
        {"key": "k", "priority": 2, "keys": {"a": "b"}, "failure_rule": "declared"},
        {"key_ttl": 0, "timeout": "1m"},
        {"name": "w", "key_ttl_seconds": 0, "timeout_seconds": 60},
    ),
    Case(
        "workflows.list",
        (),
        "GET workflows",
        {"status": "failed", "name": "n", "search": "x", "template": "t", "schedule": "s", **PAGE},
    ),
    Case("workflows.pause", ("7",), "POST workflows/7/pause"),
    Case("workflows.resume", ("7",), "POST workflows/7/resume"),
    Case("run.retry", (), "POST workflows/7/retry", {"failed_only": False}, is_resent=False),
    Case(
        "run.rerun",
        ("load",),
        "POST workflows/7/rerun",
        RERUN,
        fields={"steps": ["load"]},
        is_resent=False,
    ),
    Case("run.rerun", (), "POST workflows/7/rerun", {"ignore_missing": True, "dry_run": True}),
    Case(
        "run.mark",
        (),
        "POST workflows/7/mark",
        {"step": "a", "status": "skipped", "output": 0, "allow_partial": True},
        is_resent=False,
    ),
    Case("handle.cancel", (), "POST jobs/7/cancel", {"clean_up": False}),
]
ADMINISTRATION = [
    Case(
        "alerts.set",
        ("a", "waiting", 5),
        "PUT alerts/a",
        {
            "queue": "q",
            "task": "t",
            "schedule": "s",
            "checkin": "c",
            "notify": ["ops"],
            "note": "n",
        },
        {"window": "1m", "lasting": "2m", "quiet": "3m"},
        {
            "watch": "waiting",
            "limit": 5,
            "window_seconds": 60,
            "for_seconds": 120,
            "quiet_seconds": 180,
        },
    ),
    Case(
        "access.init",
        (),
        "POST access/init",
        {"name": "n"},
        {"grace": 0},
        {"grace_seconds": 0},
        is_resent=False,
    ),
    Case(
        "access.create",
        (),
        "POST keys",
        {"name": "n", "role": "viewer", "tenant": "t", "queues": ["q"], "payloads": False},
        {"expires": "1h"},
        {"expires_seconds": 3_600},
        is_resent=False,
    ),
    Case(
        "access.rotate",
        ("4",),
        "POST keys/4/rotate",
        converted={"overlap": "1m"},
        fields={"overlap_seconds": 60},
        is_resent=False,
    ),
    Case("access.encrypt", ("t",), "PUT tenants/t/encryption", {"enabled": False}),
    Case("members.add", ("a",), "POST cluster/members", {"learner": True}, is_resent=False),
    Case("members.remove", ("a",), "DELETE cluster/members/a", {"force": True}, is_resent=False),
    Case("members.remove", ("a",), "DELETE cluster/members/a", is_resent=False),
    Case("transfer_leadership", (), "POST cluster/transfer", {"to": "a"}, is_resent=False),
    Case("upgrade", (), "POST cluster/upgrade", {"to": 13, "dry_run": True}, is_resent=False),
]


def method_of(client: Client, path: str) -> Callable[..., Awaitable[Any]]:
    owners = {"run": Run(client.workflows, "7"), "handle": client.handle("7")}
    owner, _, name = path.rpartition(".")
    return getattr(owners.get(owner) or getattr(client, owner, client), name)


@pytest.mark.parametrize(
    "case",
    [*JOBS, *CONTROLS, *SCHEDULES, *WORKFLOWS, *ADMINISTRATION],
    ids=lambda case: case.method,
)
async def test_a_call_sends_its_arguments(case: Case) -> None:
    received: list[tuple[str, dict[str, Any]]] = []

    async def lose_then_refuse(request: web.BaseRequest) -> web.Response:
        fields = json.loads(await request.read() or "{}") | dict(request.query)
        received.append((f"{request.method} {request.rel_url.raw_path}", fields))
        code, status = ("outcome_unknown", 503) if len(received) == 1 else ("validation", 422)
        return web.json_response({"code": code, "detail": "refused"}, status=status)

    async with (
        RawTestServer(lose_then_refuse) as server,
        Client(f"127.0.0.1:{server.port}", retry_seconds=1, follow_members=False) as client,
    ):
        with pytest.raises(QuorateError):
            await method_of(client, case.method)(*case.arguments, **case.same, **case.converted)
    (request, fields), expected = received[0], case.same | case.fields
    assert request == case.request.replace(" ", " /v1/")
    if request.startswith(("GET", "DELETE")):
        assert fields == {
            name: "true" if value is True else str(value) for name, value in expected.items()
        }
    else:
        assert {name: fields[name] for name in fields.keys() & expected} == expected
    assert (len(received) > 1) == case.is_resent
