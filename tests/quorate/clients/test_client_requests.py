"""Tests that every argument of the client's methods reaches the request, and that a request is
sent again after a lost response only if that is harmless."""

import inspect
import json
from datetime import date, datetime, time, timedelta, timezone
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from quorate import Client, QuorateError, SyncClient, ValidationError
from quorate.clients.connection.blocking_sockets import SocketPool
from quorate.clients.connection.http1 import Response
from quorate.clients.job_request_builder import JobRequest
from quorate.clients.resources.access import Quotas, SignOn
from quorate.clients.resources.mailbox_messages import ByKey
from quorate.clients.resources.workflows import Run
from quorate.clients.sync import SyncRun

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

STALE = {"consistency": "stale"}
MESSAGE = {"payload": 0, "topic": "t"}
ACTIVATION = {"reason": "r", "if_version": 4, "pending": True}
REPORT = {"by": "queue", "span": "week", "order": "cost", "limit": 3}
ISSUER = {"issuer": "https://issuer.example", "client_id": "c"}

READS = [
    Case("jobs.timeline", ("7",), "GET jobs/7/timeline", STALE),
    Case("jobs.logs", ("7",), "GET jobs/7/logs", STALE),
    Case("jobs.result", ("7",), "GET jobs/7/result", STALE),
    Case("jobs.iterate", (), "GET jobs", {"queue": "q", "limit": 3, **STALE}),
    Case("dlq.get", ("7",), "GET dlq/7", STALE),
    Case("handle.job", (), "GET jobs/7", STALE),
    Case("handle.status", (), "GET jobs/7", STALE),
    Case("handle.why", (), "GET jobs/7/why"),
    Case("handle.public_id", (), "GET jobs/7/public-id"),
    Case("handle.state", ("s",), "GET jobs/7/state/s", {"wait": 1.5}),
    Case("run.view", (), "GET workflows/7"),
    Case("workflows.get", ("7",), "GET workflows/7", {"wait": 1.5, **STALE}),
    Case("workflows.iterate", (), "GET workflows", {"status": "failed", **STALE}),
    Case("schedules.get", ("s",), "GET schedules/s", STALE),
    Case("schedules.list", (), "GET schedules", STALE, fields={"limit": 200}),
    Case("schedules.backfills", ("s",), "GET schedules/s/backfills", STALE),
    Case("schedules.backfill_progress", ("s", 4), "GET schedules/s/backfills/4", STALE),
    Case("queues.iterate", (), "GET queues", STALE, {"page_size": 3}, {"limit": 3}),
    Case("queues.list", (), "GET queues", STALE, fields={"limit": 500}),
    Case("problems.list", (), "GET problems", STALE),
    Case("workers.list", (), "GET workers", STALE),
    Case("workers.get", ("w1",), "GET workers/w1", STALE),
    Case("workers.releases", (), "GET workers/releases"),
    Case("messages.mailbox", ("7",), "GET jobs/7/mailbox", STALE),
    Case("messages.iterate", ("7",), "GET jobs/7/messages", {"status": "unread"}),
    Case("messages.undelivered", (), "GET messages/undelivered"),
    Case(
        "messages.state",
        (ByKey("t", "k", "q"), "s"),
        "GET jobs",
        fields={"name": "t", "unique_key": "k", "queue": "q"},
    ),
    Case(
        "questions.list",
        (),
        "GET questions",
        {"to": "a", "job_id": "7", **STALE},
        fields={"limit": 500},
    ),
    Case("calendars.list", (), "GET calendars", STALE),
    Case("templates.version", ("t", 2), "GET templates/t", fields={"version": 2}),
    Case("templates.diff", ("t", 1, 2), "GET templates/t/diff", fields={"before": 1, "after": 2}),
    Case("access.audit", (), "GET audit", {"tenant": "t"}, {"page_size": 3}, {"limit": 3}),
    Case("access.tenant", ("t",), "GET tenants/t"),
    Case("access.tenants", (), "GET tenants"),
    Case("access.sign_ons", (), "GET sign-on"),
    Case("cells.list", (), "GET cells"),
    Case("cells.placements", (), "GET placements"),
    Case("cells.split_status", ("c",), "GET cells/c/split"),
    Case("clock.get", (), "GET cluster/clock", STALE),
    Case("members.reload", (), "POST cluster/reload", is_resent=False),
    Case("members.scrub_status", (), "GET cluster/scrub", fields={"consistency": "linearizable"}),
    Case("overload.get", (), "GET cluster/overload", fields={"consistency": "leader"}),
    Case("members.list", (), "GET cluster/members", STALE),
    Case("cluster", (), "GET cluster", STALE),
    Case("stats", (), "GET stats", STALE),
    Case("undo.list", (), "GET undo"),
    Case("reports.get", (), "GET stats/report", REPORT),
    Case("reports.csv", (), "GET stats/report.csv", REPORT),
    Case(
        "forecasts.get",
        (),
        "GET forecast",
        {"hours": 2, "workers": 0, "limit": 3},
        {"pools": {"p": 4}, "without": ["w1"]},
        {"pool": "p=4", "without": "w1"},
    ),
    Case(
        "scaling.get",
        (),
        "GET scaling",
        {"pool": "p", "target_seconds": 9, "worker_slots": 4, "timezone": "UTC"},
        {"minimum": ["a", "b"]},
        {"minimum": "a;b"},
    ),
    Case("scaling.get", (), "GET scaling", {"minimum": "ab"}),
]

MESSAGES = [
    Case(
        "handle.send",
        (),
        "POST jobs/7/messages",
        MESSAGE,
        {"idempotency_key": "i"},
        {"expects_reply": False},
    ),
    Case(
        "handle.request",
        (),
        "POST jobs/7/messages",
        MESSAGE,
        {"idempotency_key": "i"},
        {"expects_reply": True},
    ),
    Case(
        "messages.send",
        (ByKey("t", "k", "q"),),
        "POST messages",
        MESSAGE,
        {"idempotency_key": "i"},
        {"task": "t", "unique_key": "k", "queue": "q"},
    ),
    Case(
        "messages.submit_or_send",
        (JobRequest(name="t"),),
        "POST messages",
        MESSAGE,
        {"idempotency_key": "i"},
        {"job": {"name": "t"}},
    ),
    Case("events.send", ("e",), "POST events/e", {"payload": None}, {"ttl": 0}, {"ttl_seconds": 0}),
    Case("questions.answer", ("4",), "POST questions/4/answer", {"value": 0}, is_resent=False),
    Case(
        "locks.acquire",
        ("db",),
        "POST locks/db",
        {"owner": "o"},
        {"ttl": 5, "wait": 2},
        {"ttl_seconds": 5, "wait_seconds": 2},
    ),
    Case("locks.renew", ("db",), "PUT locks/db", {"owner": "o"}, {"ttl": 5}, {"ttl_seconds": 5}),
    Case("locks.release", ("db",), "DELETE locks/db", {"owner": "o"}),
    Case("locks.resize", ("db",), "PATCH locks/db", {"size": 2}),
    Case("run.cancel", (), "POST workflows/7/cancel"),
]

DEFINITIONS = [
    Case(
        "calendars.create",
        (),
        "POST calendars",
        {"name": "c", "description": "d"},
        {"days": {DAYS[0]: "off"}},
        {"days": [{"date": "2030-01-01", "label": "off"}]},
        is_resent=False,
    ),
    Case("calendars.put", ("c",), "PUT calendars/c", {"days": ["2030-01-01"], "description": "d"}),
    Case(
        "calendars.change",
        ("c",),
        "PATCH calendars/c",
        {"description": ""},
        {"add": DAYS[:1], "remove": DAYS[1:]},
        {"add": ["2030-01-01"], "remove": ["2030-01-05"]},
    ),
    Case(
        "calendars.import_holidays",
        (),
        "POST calendars/import",
        {
            "name": "c",
            "years": [2030],
            "country": "DE",
            "subdivision": "BY",
            "exchange": "X",
            "replace": True,
        },
        is_resent=False,
    ),
    Case("schedules.delete", ("s",), "DELETE schedules/s"),
    Case("schedules.resume", ("s",), "POST schedules/s/resume"),
    Case(
        "schedules.diff",
        ("s",),
        "POST schedules/s/diff",
        {"after": NOON_TEXT, "queue": "q"},
        {"count": 3},
        {"count": "3"},
    ),
    Case("schedules.rerun_stale", ("s",), "POST schedules/s/rerun-stale", is_resent=False),
    Case(
        "templates.set",
        ("t",),
        "PUT templates/t",
        {
            "job": {"name": "j"},
            "parameters": {"p": {}},
            "description": "d",
            "reason": "r",
            "draft": True,
            "if_version": 0,
        },
    ),
    Case(
        "templates.bring",
        ("t", b'{"job":{}}'),
        "PUT templates/t",
        {"source": "s"},
        fields={"job": {}},
    ),
    Case("templates.plan", ("t", {"job": {}}), "POST templates/t/plan", fields={"job": {}}),
    Case("templates.compare", (), "POST templates/compare", {"digests": {"t": "d"}, "source": "s"}),
    Case("templates.activate", ("t",), "POST templates/t/activate", {"version": 2, **ACTIVATION}),
    Case(
        "templates.rollback",
        ("t",),
        "POST templates/t/activate",
        {"version": 2, **ACTIVATION, "replay_failed": True},
    ),
    Case("templates.delete", ("t",), "DELETE templates/t", {"if_version": 4}),
    Case("templates.tag", ("t", "live"), "PUT templates/t/tags/live", {"version": 2}),
    Case("templates.untag", ("t", "live"), "DELETE templates/t/tags/live"),
    Case(
        "templates.share",
        ("t", "a", "b"),
        "PUT templates/t/sharing",
        fields={"tenants": ["a", "b"]},
    ),
    Case(
        "templates.preview",
        ("t",),
        "POST templates/t/preview",
        {"parameters": {"p": 1}, "version": 2},
    ),
    Case(
        "templates.submit",
        ("t",),
        "POST templates/t/submit",
        {"parameters": {"p": 1}, "version": 2, "key": "k"},
        {"run_at": NOON, "delay": "1m"},
        {"run_at": NOON.isoformat(), "delay_seconds": 60},
    ),
    Case(
        "task_names.declare",
        ({},),
        "POST tasks",
        {"queues": ["q"], "release": "4f2c", "replace": False},
    ),
    Case("apps.pin", ("a",), "PUT apps/a/pin", {"version": "v"}),
    Case("apps.promote", ("a",), "POST apps/a/promote", {"release": "v", "accept": ["absent:t"]}),
    Case("apps.retire", ("a",), "POST apps/a/retire", {"release": "v"}),
    Case("apps.wait_drained", ("a",), "GET apps/a"),
    Case("apps.unpin", ("a",), "DELETE apps/a/pin"),
    Case("secrets.set", ("s",), "PUT secrets/s", {"value": "v", "tasks": []}),
    Case("secrets.bind", ("s", "task"), "PUT secrets/s", fields={"tasks": ["task"]}),
    Case("checkins.set", ("c",), "PUT checkins/c", {"every_seconds": 60, "note": "n"}),
    Case(
        "channels.set",
        ("c",),
        "PUT channels/c",
        {"kind": "email", "url": "u", "secret": "s", "sender": "a", "receivers": ["b"]},
    ),
    Case("channels.test", ("c",), "POST channels/c/test"),
    Case(
        "alerts.set",
        ("a", "deadline", "06:30"),
        "PUT alerts/a",
        converted={"escalate_to": "ops", "escalate_after": "1m"},
        fields={"limit": 23_400, "escalation": {"after_seconds": 60, "notify": ["ops"]}},
    ),
    Case("alerts.acknowledge", ("4",), "POST incidents/4/acknowledge"),
]

OPERATIONS = [
    Case("access.login", (), "POST access/login", {"token": "t"}, is_resent=False),
    Case("access.revoke", ("4",), "DELETE keys/4"),
    Case("access.set_sign_on", ("s", SignOn(**ISSUER, grants=())), "PUT sign-on/s", fields=ISSUER),
    Case("access.delete_sign_on", ("s",), "DELETE sign-on/s"),
    Case(
        "access.set_quotas",
        ("t", Quotas(jobs=1, weight=2)),
        "PUT tenants/t",
        fields={"jobs": 1, "running": None, "weight": 2},
    ),
    Case("access.delete_tenant", ("t",), "DELETE tenants/t"),
    Case(
        "cells.add",
        ("c", "a:1,b:2"),
        "PUT cells/c",
        {"key": "k"},
        fields={"nodes": ["http://a:1", "http://b:2"]},
    ),
    Case("cells.remove", ("c",), "DELETE cells/c"),
    Case(
        "cells.split",
        ("c",),
        "PUT cells/c/split",
        {"into": "d", "tenants": ["t"], "members": ["m"]},
    ),
    Case("cells.cancel_split", ("c",), "DELETE cells/c/split"),
    Case("cells.confirm", (), "POST cells/confirm"),
    Case("cells.place", ("t",), "PUT placements/t", {"cell": "c"}),
    Case("clock.accept", (), "POST cluster/clock/accept", is_resent=False),
    Case("clock.correct", (), "POST cluster/clock/correct", {"dry_run": True}, is_resent=False),
    Case("overload.set", (), "POST cluster/overload", {"stage": 0}),
    Case("undo.run", ("4",), "POST undo/4", {"dry_run": True}),
    Case("workers.resize", ("w1", 4), "POST workers/w1/resize", fields={"slots": 4}),
    Case("workers.drain", ("w1",), "POST workers/w1/drain"),
    Case("workers.remove", ("w1",), "DELETE workers/w1"),
]

CASES = [
    *(*JOBS, *CONTROLS, *SCHEDULES, *WORKFLOWS, *ADMINISTRATION),
    *(*READS, *MESSAGES, *DEFINITIONS, *OPERATIONS),
]


def start(case: Case, client: Any, run: Any) -> Any:
    """Calls the method of `case`, and returns what that returns."""
    owners = {"run": run, "handle": client.handle("7"), "": client}
    owner, _, name = case.method.rpartition(".")
    method = getattr(owners[owner] if owner in owners else getattr(client, owner), name)
    return method(*case.arguments, **case.same, **case.converted)


def require_request(case: Case, request: str, fields: dict[str, Any], key: str | None) -> None:
    expected = case.same | case.fields
    assert request == case.request.replace(" ", " /v1/")
    if request.startswith(("GET", "DELETE")):
        assert fields == {
            name: "true" if value is True else str(value) for name, value in expected.items()
        }
    else:
        assert {name: fields[name] for name in fields.keys() & expected} == expected
    assert (key is not None) == request.startswith("POST")
    assert key == case.converted.get("idempotency_key", key)


@pytest.mark.in_ci
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.method)
async def test_a_call_sends_its_arguments(case: Case) -> None:
    received: list[tuple[str, dict[str, Any], str | None]] = []

    async def lose_then_refuse(request: web.BaseRequest) -> web.Response:
        fields = json.loads(await request.read() or "{}") | dict(request.query)
        key = request.headers.get("Idempotency-Key")
        received.append((f"{request.method} {request.rel_url.raw_path}", fields, key))
        code, status = ("outcome_unknown", 503) if len(received) == 1 else ("validation", 422)
        return web.json_response({"code": code, "detail": "refused"}, status=status)

    async with (
        RawTestServer(lose_then_refuse) as server,
        Client(f"127.0.0.1:{server.port}", retry_seconds=1, follow_members=False) as client,
    ):
        call = start(case, client, Run(client.workflows, "7"))
        with pytest.raises(QuorateError):
            await (anext(call) if inspect.isasyncgen(call) else call)
    require_request(case, *received[0])
    assert received == [received[0]] * (2 if case.is_resent else 1)


@pytest.mark.parametrize(
    "case",
    [each for each in CASES if each.method.startswith(("run.", "handle.", "jobs.iterate"))],
    ids=lambda case: case.method,
)
def test_a_blocking_call_sends_its_arguments(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = Mock(return_value=Response(422, {}, b'{"code": "validation"}'))
    monkeypatch.setattr(SocketPool, "ask", ask)
    with SyncClient("127.0.0.1:1", follow_members=False) as client:
        run = SyncRun(Run(client._own.client.workflows, "7"), client._own.thread)
        with pytest.raises(ValidationError):
            list(start(case, client, run))
    method, _, target, body, headers, _ = ask.call_args.args
    fields = json.loads(body or "{}") | dict(URL(target).query)
    require_request(case, f"{method} {URL(target).path}", fields, headers.get("Idempotency-Key"))
