"""Valid requests for the sweep of inputs, and the things that they refer to.

`<job>` in a path or a body stands for the id of a thing that `Things.job` creates on demand.

A new route needs nothing here if its smallest request is accepted. Otherwise the sweep fails and
asks for an example in EXAMPLES, a thing in PATH_PARTS, or an exemption with a reason.
"""

import re
from base64 import urlsafe_b64encode
from typing import Any

import msgspec
from input_node import Node, Reply, Request
from input_values import REPEATS

from cluster.api.access.single_sign_on import COOKIE
from cluster.machine.reducers.durable.views import questions
from cluster.machine.stored.alerts.commands import MoveIncident
from cluster.services.access.single_sign_on import Attempt
from quorate.wire.large_value_store import ENCRYPTS_HEADER

P = {"$param": "p"}
HOOK_SECRET = "the-secret-of-the-hook"
AT = "2027-01-01T00:00:00Z"
TASK = {"name": "t"}
EVERY = {**TASK, "every_seconds": 3_600}
CRON = {**TASK, "schedule": "0 3 * * *"}
KEYS = {"keys": {"a": "b"}}
COSTS = {**KEYS, "costs": {"a": 1}}
STEP = {"id": "b", **TASK}
MOVE = {"job_id": "<running>", "attempt": 1, "number": 1}
ATTEMPT = {"attempt": 1}
QUESTION_SCHEMA = {
    "type": "object",
    "required": ["a"],
    "properties": {"a": {"anyOf": [{"$ref": "#/$defs/A"}, {"format": "date"}]}},
    "$defs": {"A": {"enum": [1], "minimum": 0}},
}
TEMPLATES = [
    {"parameters": {"p": {"type": "any", "default": 1}}, "job": {**TASK, "payload": P, "tags": []}},
    {"schedule": CRON},
    {"workflow": {"name": "w", "steps": [STEP]}},
]
CALL = {**TASK, "payload": {"a": 1}}
DECLARED_TASK = {"parameters": [{"name": "a"}], "options": {"on_failure": CALL}}
DECLARED_WORKFLOW = {"definition": {"name": "w", "steps": [{**STEP, **CALL}]}, "fixed": ["b"]}
MANIFEST = {
    "queues": ["default"],
    "tasks": {"t": DECLARED_TASK},
    "schedules": {"s": {**EVERY, **CALL}},
    "rules": {"r": {"event": "e", "job": TASK}},
    "templates": {"p": {"job": CALL}},
    "workflows": {"w": DECLARED_WORKFLOW},
}
# Valid objects by the name of their component. A field is varied in the first example that has it.
EXAMPLES: dict[str, list[Any]] = {
    "ManifestRequest": [MANIFEST],
    "HistoryReadRequest": [{"read": "gA=="}],
    "JobRequest": [
        TASK, {**TASK, **KEYS}, {**TASK, **COSTS}, {"command": "true"},
        {**CRON, "timezone": "UTC"},
        {**TASK, "unique_key": "u", "on_conflict": "replace", "delay_max_seconds": 60},
        {**TASK, "unique_key": "v", "unique_ttl_seconds": 60}, {**TASK, "depends_on": ["<job>"]},
    ],
    "CellRequest": [{"nodes": ["https://example.invalid"]}],
    "TenantCellRequest": [{"cell": "home"}],
    "ShardMapRequest": [{"key": "unused", "cells": ["home"]}],
    "JobPatchRequest": [{"priority": 1}],
    "CallbackRequest": [TASK, {**TASK, **KEYS}, {**TASK, **COSTS}],
    "UndoRequest": [TASK, {**TASK, **KEYS}, {**TASK, **COSTS}],
    "StartedRequest": [
        TASK, {**TASK, **KEYS}, {**TASK, **COSTS},
        {**TASK, "key": "/a", "on_conflict": "replace", "delay_max_seconds": 60},
    ],
    "ScheduleRequest": [
        EVERY, {**EVERY, **KEYS}, {**EVERY, **COSTS},
        {**CRON, "timezone": "Europe/Berlin"}, {**TASK, "at": [AT]},
        {**TASK, "any_of": [{"every_seconds": 60}]}, {**EVERY, "paused": True, "note": "n"},
        {**EVERY, "calendars": ["<calendar>"], "on_holiday": "next"},
        {"schedule": "0 3 * * *", "workflow": {"name": "w", "steps": [STEP]}},
    ],
    "LogicalTimeRequest": [{"nominal_at": AT}],
    "TriggerRequest": [{"every_seconds": 7}, {"schedule": "0 3 * * *"}, {"at": [AT]}],
    "WindowRequest": [{"from": "08:00", "to": "09:00"}],
    "BlackoutRequest": [{"from": "08:00", "to": "09:00"}],
    "BackfillRequest": [{"from": "2026-01-01T00:00:00Z", "to": "2026-01-02T00:00:00Z"}],
    "RerunDatesRequest": [{"from": "2000-01-01", "to": "2200-01-01"}],
    "SkipDatesRequest": [{"from": "2000-01-01", "to": "2200-01-01"}],
    "UseRequest": [{"from": "2000-01-01T00:00:00Z", "to": AT, "logical_time": {"nominal_at": AT}}],
    "MarkRequest": [{"step": "b"}, {"step": "b", "output": 1}],
    "WorkflowRequest": [
        {"name": "w", "steps": [{"id": "a", **TASK}, STEP]},
        {"name": "w", "steps": [STEP], "key": "k", "key_ttl_seconds": 1},
    ],
    "StepRequest": [
        {**STEP, **KEYS}, {**STEP, **COSTS},
        {**STEP, "after": ["a"], "join": 1, "payload": {"$output": "a"}},
        {**STEP, "each": [1], "max_parallel": 1}, {"id": "b", "wait_for": {"seconds": 1}},
        {"id": "b", "workflow": [STEP]},
    ],
    "AfterRequest": [{"step": "a"}],
    "WaitForRequest": [{"event": "e"}, {"seconds": 1}, {"until": AT}],
    "WhenRequest": [{"op": "==", "value": 1}],
    "MovesRequest": [{"moves": [{**MOVE, "kind": "completed", "name": "n", "value": 1}]}],
    "Move": [
        {**MOVE, "kind": "wait", "name": "n", "wait": 1, "seconds": 60, "events": ["e"]},
        {**MOVE, "kind": "wait", "wait": 1, "question": {"text": "?", "schema": QUESTION_SCHEMA}},
        {**MOVE, "kind": "call", "wait": 1, "value": {"job": {**TASK, "payload": 1}, "undo": TASK}},
        {**MOVE, "kind": "tried", "pause": 1, "known": 1},
        {**MOVE, "kind": "again", "value": 1},
        {**MOVE, "kind": "receive", "name": "n", "wait": 1, "seconds": 60, "events": ["t"]},
        {**MOVE, "kind": "publish", "events": ["state"], "value": 1},
        {**MOVE, "kind": "reply", "wait": 1, "value": 1},
    ],
    "MessageRequest": [{"payload": {"a": 1}}],
    "AddressedMessageRequest": [
        {"payload": {"a": 1}, "job": {**TASK, "unique_key": "<new>"}},
        {"task": "t", "unique_key": "<job_key>", "queue": "default"},
    ],
    "TemplateRequest": TEMPLATES,
    "TemplateContent": TEMPLATES,
    "FillRequest": [{"parameters": {"p": 1}}],
    "Parameter": [
        {"type": "integer", "minimum": 0, "maximum": 9}, {"min_length": 0, "max_length": 9},
        {"type": "any", "choices": [1]},
    ],
    "ShareRequest": [{"tenants": ["red"]}],
    "CalendarRequest": [{"name": "<new>", "days": ["2027-01-01"]}],
    "ImportRequest": [
        {"name": "<new>", "country": "DE", "subdivision": "BY", "years": [2027]},
        {"name": "<new>", "exchange": "NYSE", "years": [2027]},
    ],
    "CalendarChange": [{"add": ["2027-01-02"]}],
    "RuleRequest": [{"event": "e*", "job": TASK}],
    "HookRequest": [{"sender": "token", "secret": HOOK_SECRET, "job": TASK}],
    "CheckinRequest": [{"every_seconds": 60}, {"schedule": "0 3 * * *", "timezone": "UTC"}],
    "ChannelRequest": [
        {"kind": "webhook", "url": "https://example.invalid/", "secret": "c2VjcmV0"},
        {"kind": "email", "url": "smtp://example.invalid", "sender": "a@example.invalid",
         "receivers": ["b@example.invalid"]},
    ],
    "PatchOperation": [
        {"op": "add", "path": "/a", "value": 1},
        {"op": "move", "from": "/a", "path": "/b"},
    ],
    "AlertRequest": [
        {"watch": "waiting", "limit": 1, "queue": "*", "notify": ["<channel>"]},
        {"watch": "failure_rate", "limit": 0.5, "task": "t", "window_seconds": 60},
        {"watch": "failures", "limit": 1, "schedule": "<schedule>"},
        {"watch": "checkins", "limit": 1, "checkin": "<checkin>"},
    ],
    "SecretRequest": [{"value": "the-value-of-a-secret", "tasks": ["t"]}],
    "SignOnRequest": [{"issuer": "https://example.invalid", "client_id": "c", "grants": [
        {"claim": "c", "value": "v", "role": "viewer"},
    ]}],
    "KeyRequest": [{"name": "k", "role": "viewer"}],
    "LimitRequest": [
        {"concurrency": 1}, {"rate": "1/s", "burst": 1}, {"breaker": 5, "probe_seconds": 5},
    ],
    "QueueChange": [{"paused": True}, {"rate": "1/s", "burst": 1}],
    "NameChange": [
        {"paused": True}, {"rate": "1/s", "burst": 1}, {"breaker": 5, "probe_seconds": 5},
    ],
    "LockRequest": [{"owner": "o"}],
    "LockRenewal": [{"owner": "o"}],
    "BulkRequest": [{"ids": ["<job>"]}, {"filter": {"name": "t"}}],
    "BulkCancelRequest": [{"ids": ["<job>"]}, {"filter": {"name": "t"}}],
    "BulkRetryRequest": [{"ids": ["<job>"]}, {"filter": {"name": "t"}}],
    "StatusRequest": [{"ids": ["<job>"]}, {"filter": {"name": "t"}}],
    "ClonesRequest": [{"filter": {"queue": "<dead_queue>"}}],
    "ReplayRequest": [
        {"ids": ["<dead>"]}, {"filter": {"queue": "<dead_queue>"}},
        {"ids": ["<dead>"], "payload_merge": {"a": 1}},
        {"ids": ["<dead>"], "payload_patch": [{"op": "add", "path": "/a", "value": 1}]},
    ],
    "PurgeRequest": [{"ids": ["<dead>"]}, {"filter": {"queue": "<dead_queue>"}}],
    "EraseRequest": [{"ids": ["<dead>"]}, {"filter": {"metadata": {"user": "42"}}}],
    "StoredJobsRequest": [{"job_ids": ["<job>"]}],
    "StoredFilesRequest": [{"files": []}],
    "WorkerRequest": [{"tasks": ["nothing"], "speaks": []}],
    "PoolReleaseRequest": [{"pool": "<pool>"}],
    "PromoteRequest": [{"release": "a"}],
    "PollRequest": [{"wait": 1}],
    "CompleteManyRequest": [{"jobs": [{"job_id": "<running>", **ATTEMPT}]}],
    "CompletedAttempt": [{"job_id": "<running>", **ATTEMPT}],
    "HeldAttempt": [{"job_id": "<running>", **ATTEMPT}],
    "CompleteRequest": [ATTEMPT],
    "FailRequest": [{**ATTEMPT, "error": "e"}],
    "ProgressRequest": [{**ATTEMPT, "fraction": 0.5}],
    "CheckpointRequest": [{**ATTEMPT, "checkpoint": 1}],
    "LogRequest": [{**ATTEMPT, "text": "a line"}],
    "PiecesRequest": [{**ATTEMPT, "pieces": ["a word"]}],
    "ReleaseRequest": [ATTEMPT],
    "UsedRequest": [{**ATTEMPT, "used": {"a": 1}}],
    "WaitsRequest": [
        {**ATTEMPT, "lock": "l"}, {**ATTEMPT, "job_id": "<job>"},
        {**ATTEMPT, "workflow_id": "<workflow>"},
    ],
    "MemberRequest": [{"id": "example.invalid:1"}],
    "OverloadRequest": [{"stage": 0}],
    "EventRequest": [{"payload": {"a": 1}}],
    "LabJobRequest": [
        {"job_type": "immediate", "name": "t"},
        {"job_type": "recurring", "name": "t", "cron_expression": "0 3 * * *"},
    ],
}  # fmt: skip
EXAMPLES["PreviewRequest"] = EXAMPLES["ScheduleRequest"]
# The same code reads the fields that these components share, so the quick sweep varies them once.
READ_LIKE = {
    "PreviewRequest": "ScheduleRequest",
    "ScheduleRequestChanges": "ScheduleRequest",
    "UndoRequest": "CallbackRequest",
    "TemplateContent": "TemplateRequest",
    "AnnounceRequest": "VersionRequest",
}

# What stands in a path. The first pattern that matches "METHOD /path {part}" decides.
PATH_PARTS = {
    r"^PUT /v1/jobs/.*{job_id}$|/(secrets|steps|output-limit|events) {job_id}$": "<running>",
    r"/dlq/.*{job_id}$|/(retry|clone|result|logs) {job_id}$": "<dead>",
    r"{job_id}$": "<job>",
    r"/apps/{name}/promote {name}$": "<app_with_worker>",
    r"/apps/{name}/retire {name}$": "<deployed_app>",
    r"/state/{name} {name}$": "state",
    r"/poll {worker_id}$": "<worker_with_job>",
    r"/rerun {schedule_id}$": "<pipeline>",
    r"/results {workflow_id}$": "<fan_out>",
    r"/retry {workflow_id}$": "<failed_workflow>",
    r"^PUT /v1/tenants/{name}/encryption": "red",
    r"^POST /v1/locks/": "<new>",
    r"/checkins/{name}/.* {name}$": "<checkin_name>",
    r"/events/{name}": "<event>",
    r"{secret}$": "<checkin_secret>",
    r"{ending}$": "fail",
    r"{link}$": "<link>",
    r"{key}$": "<limit>",
    r"{value}$": "v",
    r"{tag}$": "golden",
    r"/dashboard/{file}": "main.js",
    r"/docs/{file}": "init.js",
    r"^POST /v1/hooks/": "<hook_address>",
    r"/sign-on/": "<sign_on>",
    r"/cells/": "home",
    r"/placements/": "<new>",
    r"{(\w+)_id}$": r"<\1>",
    r"/tasks/{name}/options": "<declared_task>",
    r"/(queues|tasks)/": "t",
    r"/v1/(\w+)s/{name}.* {name}$": r"<\1>",
}
QUERIES = {
    "GET /v1/workflows/{workflow_id}/results": {"step": "a"},
    "DELETE /v1/locks/{name}": {"owner": "o"},
    "GET /v1/scaling": {"pool": "<pool>"},
    "GET /v1/access/login": {"sign_on": "<sign_on>"},
    "GET /v1/access/return": {"state": "s", "code": "<sign_on>"},
}
HOOK_HEADERS = {"X-Gitlab-Token": HOOK_SECRET}
SIGN_ON_ATTEMPT = urlsafe_b64encode(msgspec.json.encode(Attempt("it", "s", "n", "v", "/", 0)))
HEADERS = {
    "GET /": {"Accept": "text/html"},
    "POST /v1/hooks/{name}": HOOK_HEADERS,
    "GET /v1/jobs/{job_id}/output-limit": {ENCRYPTS_HEADER: "default"},
    "GET /v1/access/return": {"Cookie": f'{COOKIE}="{SIGN_ON_ATTEMPT.decode()}"'},
}

# Stored things that repeat what a later request brings. The free-form fields of these routes are
# varied a second time against such a thing.
AMPLIFIERS = {
    "POST /v1/templates/{name}/preview": "<repeating_template>",
    "POST /v1/templates/{name}/submit": "<repeating_template>",
    "POST /v1/answers/{link}": "<link_with_choices>",
    "PUT /v1/jobs/{job_id}/complete": "<repeated_step>",
    "POST /v1/events/{name}": "<repeated_event>",
}
# Requests that use what an accepted write has stored, besides the reads of its resource.
USES = {
    "PUT /v1/templates/{name}": [("POST", "{path}/submit", {})],
    "PUT /v1/rules/{name}": [("POST", "/v1/events/e", {"payload": {"a": 1}})],
    "PUT /v1/hooks/{name}": [("POST", "/v1/hooks/<last_hook>", {"a": 1})],
    "POST /v1/steps": [
        ("GET", "/v1/jobs/<running>/steps", None),
        ("GET", "/v1/jobs/<running>/why", None),
        ("GET", "/v1/jobs/<running>/mailbox", None),
        ("GET", "/v1/questions?job_id=<running>", None),
        ("POST", "/v1/questions/<last_question>/answer", {"value": {"a": "x"}}),
    ],
    "POST /v1/answers/{link}": [("GET", "/v1/jobs/<running>/steps", None)],
    "POST /v1/jobs/{job_id}/messages": [("GET", "/v1/jobs/<job>/messages", None)],
    "POST /v1/workers": [("GET", "/v1/scaling", None), ("GET", "/metrics", None)],
    "PUT /v1/jobs/{job_id}/fail": [("GET", "/v1/dlq/groups", None)],
}

_THING = re.compile(rb"<(\w+)>")


class Things:
    """Creates things through the API, with the key that the sweep uses. Each public method returns
    the id or name of its thing, and may record related things in `_known`."""

    def __init__(self, node: Node, key: dict[str, str], cluster_key: dict[str, str]) -> None:
        self._node = node
        self._key = key
        self._cluster_key = cluster_key
        self._known: dict[str, str] = {}
        self._count = 0

    def forget(self) -> None:
        """A write may have changed or used up the things, so the next request gets new ones."""
        self._known.clear()

    async def fill(self, text: bytes) -> bytes:
        for found in dict.fromkeys(_THING.findall(text)):
            text = text.replace(b"<%b>" % found, (await self._get(found.decode())).encode())
        return text

    async def _get(self, name: str) -> str:
        if name not in self._known:
            if not hasattr(self, name):
                raise LookupError(f"add a method `{name}` that creates such a thing to Things")
            self._known[name] = str(await getattr(self, name)())
        return self._known[name]

    async def _ask(self, method: str, path: str, body: Any = None) -> Any:
        raw = b"" if body is None else await self.fill(msgspec.json.encode(body))
        target = (await self.fill(path.encode())).decode()
        reply: Reply = await self._node.send(Request(method, target, raw, self._key))
        if reply.status == 403:  # Some things, such as calendars, belong to no tenant.
            reply = await self._node.send(Request(method, target, raw, self._cluster_key))
        if not reply.is_accepted:
            raise LookupError(f"{method} {target} answered {reply.status}: {reply.body[:300]!r}")
        return reply.json if reply.body else None

    async def _put(self, resource: str, body: Any) -> str:
        await self._ask("PUT", f"/v1/{resource}/it", body)
        return "it"

    async def new(self) -> str:
        self._count += 1
        return f"new{self._count}"

    # -- jobs and workers ------------------------------------------------------------------------

    async def job(self) -> str:
        return (await self._ask("POST", "/v1/jobs", TASK))["id"]

    async def worker(self) -> str:
        queue = self._known["worker_queue"] = await self.new()
        offer = {"speaks": ["resize"], "tasks": ["t"], "queues": [queue], "labels": {"pool": queue}}
        return (await self._ask("POST", "/v1/workers", offer))["worker_id"]

    async def pool(self) -> str:
        await self._get("worker")
        return self._known["worker_queue"]

    async def worker_with_job(self) -> str:
        job = {**TASK, **COSTS, "queue": "<pool>", "max_retries": 0, "payload": {"a": 0}}
        await self._ask("POST", "/v1/jobs", {**job, "on_success": TASK, "on_failure": TASK})
        return await self._get("worker")

    async def _take(self) -> str:
        (job,) = (await self._ask("POST", "/v1/workers/<worker>/poll", {"wait": 30}))["jobs"]
        return job["job_id"]

    async def running(self) -> str:
        await self._get("worker_with_job")
        return await self._take()

    async def dead(self) -> str:
        await self._ask("PUT", "/v1/jobs/<running>/fail", {**ATTEMPT, "error": "e"})
        return await self._get("running")

    async def dead_queue(self) -> str:
        await self._get("dead")
        return await self._get("pool")

    async def undo(self) -> str:
        return (await self._ask("POST", "/v1/jobs/cancel", {"ids": ["<job>"]}))["undo"]

    # -- workflows and questions -----------------------------------------------------------------

    async def _flow(self, *steps: Any) -> str:
        return (await self._ask("POST", "/v1/workflows", {"name": "w", "steps": steps}))["id"]

    async def workflow(self) -> str:
        return await self._flow(STEP)

    async def fan_out(self) -> str:
        return await self._flow({**STEP, "id": "a", "each": [1]}, {**STEP, "id": "b", "each": "a"})

    async def failed_workflow(self) -> str:
        flow = await self._flow({**STEP, "queue": "<pool>", "max_retries": 0})
        await self._ask("PUT", f"/v1/jobs/{await self._take()}/fail", {**ATTEMPT, "error": "e"})
        return flow

    async def repeated_step(self) -> str:
        repeating = {**STEP, "after": ["a"], "payload": [{"$output": "a"}] * REPEATS}
        between_items = [{"$output": "a"}, {"$item": True}] * (REPEATS // 2)
        for_each = {**repeating, "id": "c", "each": [1], "payload": between_items}
        await self._flow({"id": "a", **TASK, "queue": "<pool>"}, repeating, for_each)
        return await self._take()

    async def event(self) -> str:
        await self._flow({"id": "a", "wait_for": {"event": "e<new>"}}, {**STEP, "after": ["a"]})
        job = {**TASK, "key": "/a"}
        when = [{"op": "!=", "value": 0, "pointer": "/a"}]
        await self._put("rules", {"event": "e*", "job": job, "when": when})
        return f"e{await self._get('new')}"

    async def repeated_event(self) -> str:
        repeating = {**STEP, "after": ["a"], "payload": [{"$output": "a"}] * REPEATS}
        await self._flow({"id": "a", "wait_for": {"event": "<new>"}}, repeating)
        return await self._get("new")

    async def job_key(self) -> str:
        await self._ask("POST", "/v1/jobs", {**TASK, "unique_key": "<new>"})
        return await self._get("new")

    async def message(self) -> str:
        return (await self._ask("POST", "/v1/jobs/<job>/messages", {}))["id"]

    async def _question(self, schema: Any) -> str:
        asked = {"text": "?", "schema": schema, "to": "<channel>"}
        move = {**MOVE, "kind": "wait", "wait": 1, "question": asked}
        (saved,) = (await self._ask("POST", "/v1/steps", {"moves": [move]}))["moves"]
        if "code" in saved:
            raise LookupError(f"the question was refused: {saved}")
        return await self.last_question()

    async def last_question(self) -> str:
        items = (await self._ask("GET", "/v1/questions?job_id=<running>"))["items"]
        return items[0]["id"] if items else "0"

    async def question(self) -> str:
        return await self._question(True)

    def _link(self, question: str) -> str:
        """Only the channel is told the link, so it is read from the state."""
        row = questions(self._node.fake.raft.state).find(int(question))
        return f"{question}-{self._node.fake.parts.data_keys.decrypt_text(row.secret)}"

    async def link(self) -> str:
        return self._link(await self._get("question"))

    async def link_with_choices(self) -> str:
        choices = {"items": {"enum": [*range(REPEATS), []]}}
        return self._link(await self._question({"additionalProperties": choices}))

    # -- things with names -----------------------------------------------------------------------

    async def schedule(self) -> str:
        await self._node.send(Request("DELETE", "/v1/schedules/it", b"", self._key))
        return await self._put("schedules", {**EVERY, "anchor": "2025-01-01T00:00:00Z"})

    async def pipeline(self) -> str:
        """A schedule that has started a workflow."""
        path, flow = "/v1/schedules/pipeline", {"name": "w", "steps": [STEP]}
        await self._ask("PUT", path, {"workflow": flow, "schedule": "0 3 1 1 *"})
        await self._ask("POST", f"{path}/trigger", {})
        return "pipeline"

    async def backfill(self) -> str:
        path, body = "/v1/schedules/<schedule>/backfill", EXAMPLES["BackfillRequest"][0]
        return (await self._ask("POST", path, body))["backfill_id"]

    async def template(self) -> str:
        await self._node.send(Request("DELETE", "/v1/templates/it", b"", self._key))
        await self._put("templates", TEMPLATES[0])
        await self._ask("PUT", "/v1/templates/it/tags/golden", {"version": 1})
        return "it"

    async def repeating_template(self) -> str:
        job = {**TASK, "payload": [P] * REPEATS}
        return await self._put("templates", {"job": job, "parameters": {"p": {"type": "any"}}})

    async def calendar(self) -> str:
        return await self._put("calendars", {"days": ["2027-01-01"]})

    async def lock(self) -> str:
        await self._ask("POST", "/v1/locks/<new>", {"owner": "o"})
        return await self._get("new")

    async def limit(self) -> str:
        await self._ask("PUT", "/v1/limits/it/v", {"concurrency": 1, "breaker": 5})
        return await self._put("limits", {"concurrency": 1, "breaker": 5})

    async def key(self) -> str:
        return (await self._ask("POST", "/v1/keys", EXAMPLES["KeyRequest"][0]))["id"]

    async def tenant(self) -> str:
        return await self._put("tenants", {"jobs": 10})

    async def secret(self) -> str:
        return await self._put("secrets", EXAMPLES["SecretRequest"][0])

    async def channel(self) -> str:
        return await self._put("channels", EXAMPLES["ChannelRequest"][0])

    async def alert(self) -> str:
        return await self._put("alerts", EXAMPLES["AlertRequest"][1])

    async def incident(self) -> str:
        await self._get("alert")
        fake = self._node.fake
        *_, alert = fake.raft.state.tables.alerts.rows()
        await fake.parts.proposer.propose(MoveIncident(alert.name, "", "firing", 0, "full"))
        return str(fake.raft.state.tables.incidents.find(alert.name, "").id)

    async def declared_task(self) -> str:
        declared = {"queues": ["default"], "tasks": {"declared": {"max_retries": 9}}}
        await self._ask("POST", "/v1/tasks", declared)
        return "declared"

    async def app(self) -> str:
        """An application with one version, so that the next one becomes current."""
        await self._node.send(Request("DELETE", "/v1/apps/it", b"", self._key))
        await self._ask("POST", "/v1/apps/it/versions", {"manifest": {**MANIFEST, "release": "0"}})
        return "it"

    async def deployed_app(self) -> str:
        """An application with a current and an earlier release."""
        await self._node.send(Request("DELETE", "/v1/apps/it", b"", self._key))
        for release in ("a", "b"):
            manifest = {**MANIFEST, "release": release}
            await self._ask("POST", "/v1/apps/it/deploy", {"manifest": manifest})
        return "it"

    async def app_with_worker(self) -> str:
        version = {"manifest": {"release": "a", "tasks": {"nothing": {}}}}
        announced = await self._ask("POST", "/v1/apps/staffed/versions", version)
        labels = {"quorate.version": announced["label"]}
        await self._ask(
            "POST", "/v1/workers", {"speaks": [], "tasks": ["nothing"], "labels": labels}
        )
        return "staffed"

    async def rule(self) -> str:
        return await self._put("rules", EXAMPLES["RuleRequest"][0])

    async def hook(self) -> str:
        return await self._put(
            "hooks", {**EXAMPLES["HookRequest"][0], "job": {**TASK, "key": "/a"}}
        )

    async def checkin(self) -> str:
        return await self._put("checkins", EXAMPLES["CheckinRequest"][0])

    async def checkin_name(self) -> str:
        path = (await self._ask("GET", "/v1/checkins/<checkin>"))["path"]
        *_, name, self._known["checkin_secret"] = path.split("/")
        return name

    async def checkin_secret(self) -> str:
        await self._get("checkin_name")
        return self._known["checkin_secret"]

    async def hook_address(self) -> str:
        await self._get("hook")
        return await self.last_hook()

    async def last_hook(self) -> str:
        reply = await self._node.send(Request("GET", "/v1/hooks", b"", self._key))
        hooks = reply.json["items"] if reply.is_accepted else []
        return hooks[-1]["path"].rpartition("/")[2] if hooks else "none"

    async def sign_on(self) -> str:
        return await self._put("sign-on", EXAMPLES["SignOnRequest"][0])

    async def member(self) -> str:
        self._node.fake.log.add_peer("example.invalid:1", standing="learner")
        return "example.invalid:1"
