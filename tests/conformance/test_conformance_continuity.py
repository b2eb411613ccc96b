"""Tests that work in progress finishes after a restart, a snapshot install, a new member, a restore
and a split.

Each kind of work begins, waits while the cluster is disturbed, and then has to finish on the node
that leads afterwards. Together the kinds must have rows in every replicated table.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from conformance_examples import FAR, HOOK_SECRET
from conformance_site import ENCRYPTED, WAYS, Caller, Site, require_none, until

from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.restore import restore
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.stored.hooks.tables import Rules
from quorate import Context, Scheduler, Worker
from quorate.wire.applications import VERSION_LABEL
from tests import nightly

pytestmark = pytest.mark.real


QUEUE = "work"
app = Scheduler(name="continuity")
heard: list[Any] = []  # what `tell` was given


@app.task(queue=QUEUE)
async def echo(value: Any = None) -> Any:
    return value


@app.task(queue=QUEUE)
async def tell(of: str = "", event: str = "", body: Any = None, job: Any = None) -> None:
    heard.append([of, event, body])


@app.task(queue=QUEUE)
async def resume(ctx: Context) -> Any:
    return ctx.last_checkpoint


@app.task(queue=QUEUE)
async def converse(ctx: Context) -> Any:
    first = await ctx.run("first", lambda: ctx.attempt)
    early = await ctx.event("early", timeout="1h")
    answer = await ctx.ask("Go on?", bool, timeout="1h")
    return [first, early and early.payload, answer and answer.value]


@app.task(queue=QUEUE)
async def delegate(ctx: Context) -> Any:
    return await ctx.call("child", child, "called")


@app.task(queue="held")
async def child(value: str) -> str:
    return value


# A kind of work runs until its `yield` before the disturbance, and from there to its end after it.
Work = Callable[[Caller], AsyncIterator[None]]
KINDS: list[Work] = []


def kind(work: Work) -> Work:
    KINDS.append(work)
    return work


async def submit(caller: Caller, name: str = "echo", queue: str = "held", **fields: Any) -> str:
    """The queue `held` is paused until after the disturbance."""
    job = {"name": name, "queue": queue, **fields}
    return str((await caller.must("POST", "/v1/jobs", job))["job_id"])


async def output(caller: Caller, job_id: str) -> Any:
    job = await caller.must("GET", f"/v1/jobs/{job_id}?wait=60")
    assert job["status"] == "completed", job
    return job["output"]


async def taken_by_hand(caller: Caller, name: str, queue: str, **fields: Any) -> dict[str, Any]:
    """Starts a job on a new polling worker. Returns the job and the worker's path."""
    await submit(caller, name, queue, **fields)
    return await polled(caller, name, queue)


async def polled(caller: Caller, name: str, queue: str, **offer: Any) -> dict[str, Any]:
    worker = await caller.must(
        "POST", "/v1/workers", {"speaks": [], "queues": [queue], "tasks": [name], **offer}
    )
    path = f"/v1/workers/{worker['worker_id']}"
    (job,) = (await caller.must("POST", f"{path}/poll", {"wait": 20}))["jobs"]
    return {**job, "worker": path}


async def told(what: str) -> None:
    """Waits for a call of `tell` that has this text in its arguments."""
    await until(lambda: what in json.dumps(heard))


@kind
async def jobs_with_keys_locks_and_limits(caller: Caller) -> AsyncIterator[None]:
    await caller.must("PATCH", "/v1/queues/held", {"concurrency": 2, "rate": "1000/s"})
    more = {"keys": {"customer": "ann"}, "locks": ["ledger"], "description": "d"}
    ids = [await submit(caller, payload=number, **more) for number in range(3)]
    yield
    assert [await output(caller, job_id) for job_id in ids] == [0, 1, 2]


@kind
async def a_spent_budget(caller: Caller) -> AsyncIterator[None]:
    budget = {"budget": "100/month", "when_spent": "fail"}
    await caller.site.admin.must("PUT", f"/v1/limits/{ENCRYPTED}.tokens", budget)
    charged = {"queue": QUEUE, "keys": {"tokens": "ann"}, "costs": {"tokens": 100}}
    await output(caller, await submit(caller, **charged))
    yield
    job = await caller.must("GET", f"/v1/jobs/{await submit(caller, **charged)}?wait=60")
    assert job["error_type"] == "BudgetSpent", job


@kind
async def records_of_a_chord(caller: Caller) -> AsyncIterator[None]:
    member = {"payload": {"result": 1}, "pinned": True, "final": True, "ttl_seconds": 86_400}
    await caller.must("POST", "/v1/broker/records", {"put": {**member, "name": "chord/a"}})
    yield
    for name in ("chord/a", "chord/b"):
        await caller.must(
            "POST", "/v1/broker/records", {"put": {**member, "name": name, "payload": 2}}
        )
    found = await caller.must("POST", "/v1/broker/records/read", {"prefix": "chord/"})
    assert [each["payload"] for each in found["items"]] == [{"result": 1}, 2]


@kind
async def jobs_in_order(caller: Caller) -> AsyncIterator[None]:
    line = {"unique_key": "line", "on_conflict": "in_strict_order"}
    ids = [await submit(caller, payload=number, **line) for number in range(3)]
    yield
    assert [await output(caller, job_id) for job_id in ids] == [0, 1, 2]


@kind
async def a_dependent_job_and_its_follow_up(caller: Caller) -> AsyncIterator[None]:
    then = {"name": "tell", "queue": QUEUE, "payload": {"of": "follow-up"}}
    await submit(caller, queue=QUEUE, depends_on=[await submit(caller)], on_success=then)
    yield
    await told("follow-up")


@kind
async def a_job_with_a_checkpoint(caller: Caller) -> AsyncIterator[None]:
    job = await taken_by_hand(caller, "resume", "byhand")
    path, attempt = f"/v1/jobs/{job['job_id']}", {"attempt": job["attempt"]}
    await caller.must("PUT", f"{path}/checkpoint", attempt | {"checkpoint": "half"})
    await caller.must("PUT", f"{path}/pieces", attempt | {"pieces": ["one"]})
    await caller.must("PUT", f"{path}/fail", attempt | {"error": "e", "retryable": False})
    await caller.must("DELETE", job["worker"])
    yield
    await caller.must("POST", f"{path}/retry", {"queue": QUEUE})
    assert await output(caller, job["job_id"]) == "half"


@kind
async def a_job_that_is_running(caller: Caller) -> AsyncIterator[None]:
    job = await taken_by_hand(caller, "echo", "later", payload="again")
    yield
    await caller.request("DELETE", job["worker"])  # a restore has removed it already
    assert await output(caller, job["job_id"]) == "again"


@kind
async def a_running_job_with_a_checkpoint(caller: Caller) -> AsyncIterator[None]:
    job = await taken_by_hand(caller, "resume", "later")
    saved = {"attempt": job["attempt"], "checkpoint": "a third"}
    await caller.must("PUT", f"/v1/jobs/{job['job_id']}/checkpoint", saved)
    yield
    await caller.request("DELETE", job["worker"])
    assert await output(caller, job["job_id"]) == "a third"


@kind
async def a_cancellation_that_is_undone(caller: Caller) -> AsyncIterator[None]:
    job_id = await submit(caller, payload="back")
    undo = (await caller.must("POST", "/v1/jobs/cancel", {"ids": [job_id]}))["undo"]
    yield
    await caller.must("POST", f"/v1/undo/{undo}", {})
    assert await output(caller, job_id) == "back"


@kind
async def a_workflow_that_waits_and_fans_out(caller: Caller) -> AsyncIterator[None]:
    steps = [
        {"id": "go", "wait_for": {"event": "go"}},
        {"id": "list", "name": "echo", "queue": "held", "payload": [1, 2]},
        {"id": "each", "name": "echo", "queue": QUEUE, "each": "list", "after": ["go", "list"]},
    ]
    flow = await caller.must("POST", "/v1/workflows", {"name": "w", "steps": steps})
    yield
    await caller.must("POST", "/v1/events/go", {})
    ended = await caller.must("GET", f"/v1/workflows/{flow['id']}?wait=60")
    assert ended["status"] == "completed"


@kind
async def a_fan_in_whose_items_have_ended(caller: Caller) -> AsyncIterator[None]:
    echo, results = {"name": "echo", "queue": QUEUE}, {"$output": "each", "as": "list"}
    steps = [
        {"id": "each", "each": [1, 2], **echo},
        {"id": "wait", "after": ["each"], "wait_for": {"event": "load"}},
        {"id": "load", "after": ["wait"], "payload": results, **echo},
    ]
    flow = await caller.must("POST", "/v1/workflows", {"name": "fan-in", "steps": steps})
    table = caller.site.node.raft.state.tables.workflows
    await until(lambda: table.results.count(int(flow["id"]), "each") == 2)
    yield
    await caller.must("POST", "/v1/events/load", {})
    ended = await caller.must("GET", f"/v1/workflows/{flow['id']}?wait=60")
    assert ended["steps"][-1]["output"] == [1, 2]


@kind
async def a_durable_function_that_asks(caller: Caller) -> AsyncIterator[None]:
    job_id, node = await submit(caller, "converse", QUEUE), caller.site.node
    await caller.must("POST", "/v1/events/early", {"payload": "sent"})
    await until(lambda: node.raft.state.tables.functions.questions.open)
    yield
    while not (asked := (await caller.must("GET", "/v1/questions"))["items"]):  # noqa: ASYNC110
        await asyncio.sleep(0.01)  # after a restore the function asks again
    await caller.must("POST", f"/v1/questions/{asked[0]['id']}/answer", {"value": True})
    assert await output(caller, job_id) == [1, "sent", True]


@kind
async def a_durable_function_that_calls(caller: Caller) -> AsyncIterator[None]:
    job_id, node = await submit(caller, "delegate", QUEUE), caller.site.node
    await until(lambda: len(node.raft.state.tables.callers))
    yield
    assert await output(caller, job_id) == "called"


@kind
async def a_job_with_unread_messages(caller: Caller) -> AsyncIterator[None]:
    job = {"name": "echo", "queue": "held", "unique_key": "mail"}
    sent = await caller.must("POST", "/v1/messages", {"job": job, "payload": "first"})
    yield
    await output(caller, sent["job_id"])
    (kept,) = (await caller.must("GET", "/v1/messages/undelivered"))["items"]
    assert (kept["id"], kept["payload"]) == (sent["id"], "first")


@kind
async def a_schedule_with_a_follow_up(caller: Caller) -> AsyncIterator[None]:
    then = {"name": "tell", "queue": QUEUE, "payload": {"of": "schedule"}}
    await caller.must(
        "PUT", "/v1/schedules/s", {"name": "echo", "queue": QUEUE, "on_success": then, **FAR}
    )
    yield
    await caller.must("POST", "/v1/schedules/s/trigger", {})
    await told("schedule")


@kind
async def a_backfill_of_workflows(caller: Caller) -> AsyncIterator[None]:
    day = "{{ quorate.interval_start_date }}"
    tell = {"name": "tell", "queue": QUEUE, "payload": {"of": day}}
    steps = [
        {"id": "wait", "queue": QUEUE, "wait_for": {"event": f"arrived:{day}"}},
        {"id": "tell", "after": ["wait"], **tell},
    ]
    nightly = {"schedule": "0 0 29 2 *", "workflow": {"name": "etl", "steps": steps}}
    await caller.must("PUT", "/v1/schedules/etl", nightly)
    leap_days = {"from": "2020-01-01", "to": "2024-12-31", "max_parallel": 1}
    await caller.must("POST", "/v1/schedules/etl/backfill", leap_days)
    yield
    for date in ("2016-02-29", "2020-02-29"):
        await caller.must("POST", f"/v1/events/arrived:{date}", {})
        await told(date)
    assert len((await caller.must("GET", "/v1/schedules/etl/dates"))["items"]) == 2


@kind
async def a_rule_a_hook_and_a_template(caller: Caller) -> AsyncIterator[None]:
    job = {"name": "tell", "queue": QUEUE}
    await caller.must("PUT", "/v1/rules/r", {"event": "ruled", "job": job})
    await caller.must("PUT", "/v1/hooks/h", {"sender": "token", "secret": HOOK_SECRET, "job": job})
    await caller.must("PUT", "/v1/templates/t", {"job": {**job, "payload": {"of": "template"}}})
    yield
    await caller.must("POST", "/v1/events/ruled", {})
    await told("ruled")
    token = {"X-Gitlab-Token": HOOK_SECRET}
    await caller.request("POST", f"/v1/hooks/{caller.tenant}.h", {"of": "hook"}, token)
    await told("hook")
    await caller.must("POST", "/v1/templates/t/submit", {})
    await told("template")


async def deploy(caller: Caller, name: str, manifest: dict[str, Any]) -> dict[str, str]:
    """Makes a version current by pinning it. Returns the labels of its workers."""
    announced = await caller.must("POST", f"/v1/apps/{name}/versions", {"manifest": manifest})
    pinned = await caller.must("PUT", f"/v1/apps/{name}/pin", {"version": announced["version"]})
    assert pinned["current"] == announced["version"], pinned
    return {VERSION_LABEL: announced["label"]}


@kind
async def a_deploy_that_is_rolled_back(caller: Caller) -> AsyncIterator[None]:
    def manifest(release: str, queue: str) -> dict[str, Any]:
        job = {"name": "tell", "queue": "shop"}
        daily = {"name": "echo", "queue": queue, "payload": release, **FAR}
        return {
            "release": release,
            "queues": [queue, "shop"],
            "tasks": {"echo": {}, "tell": {}},
            "schedules": {"daily": daily},
            "rules": {"paid": {"event": f"paid-{release}", "job": job}},
            "templates": {"bill": {"job": {**job, "payload": {"of": f"bill-{release}"}}}},
        }

    old = await deploy(caller, "shop", manifest("old", "retired"))
    await caller.must("POST", "/v1/schedules/daily/trigger", {})
    job = await polled(caller, "echo", "retired", labels=old)
    new = await deploy(caller, "shop", manifest("new", "renewed"))
    yield
    await caller.request("DELETE", job["worker"])  # The run then follows its new definition.
    again = await polled(caller, "echo", "renewed", labels=new)
    assert (again["job_id"], again["payload"]) == (job["job_id"], "new")
    assert (await caller.request("DELETE", "/v1/schedules/daily")).status == 409
    await caller.must("PUT", "/v1/apps/shop/pin", {"version": "old"})
    assert (await caller.must("GET", "/v1/schedules/daily"))["payload"] == "old"
    await caller.must("POST", "/v1/events/paid-old", {})
    assert "paid-old" in json.dumps((await polled(caller, "tell", "shop", labels=old))["payload"])
    await caller.must("POST", "/v1/templates/bill/submit", {})
    assert (await polled(caller, "tell", "shop", labels=old))["payload"] == {"of": "bill-old"}


@kind
async def a_rerun_with_a_graph_that_is_not_in_the_code(caller: Caller) -> AsyncIterator[None]:
    step = {"id": "a", "name": "load", "queue": "loads", "payload": "declared"}
    flow = {"name": "loading", "steps": [step]}
    manifest = {
        "queues": ["loads"],
        "tasks": {"load": {}},
        "schedules": {"loading": {"workflow": flow, **FAR}},
        "workflows": {"loading": {"definition": flow, "fixed": ["a"]}},
    }
    labels = await deploy(caller, "warehouse", manifest)
    await caller.must("POST", "/v1/schedules/loading/trigger", {})
    (run,) = (await caller.must("GET", "/v1/workflows?name=loading"))["items"]
    graph = [{**step, "payload": "chosen"}]
    await caller.must("POST", f"/v1/workflows/{run['id']}/rerun", {"graph": graph})
    yield
    assert (await polled(caller, "load", "loads", labels=labels))["payload"] == "chosen"


@kind
async def a_lock_that_is_held(caller: Caller) -> AsyncIterator[None]:
    first = await caller.must("POST", "/v1/locks/l", {"owner": "a", "ttl_seconds": 600})
    yield
    await caller.request("DELETE", "/v1/locks/l?owner=a")  # a restore may have released it
    assert (await caller.must("POST", "/v1/locks/l", {"owner": "b"}))["fence"] > first["fence"]


@kind
async def an_open_circuit_breaker(caller: Caller) -> AsyncIterator[None]:
    await caller.must("POST", "/v1/tasks/child/breaker", {"open": True})
    job_id = await submit(caller, "child", payload="closed")
    yield
    await caller.must("POST", "/v1/tasks/child/breaker", {"open": False})
    assert await output(caller, job_id) == "closed"


@kind
async def an_adaptive_limit_that_is_lowered(caller: Caller) -> AsyncIterator[None]:
    await caller.must("PATCH", "/v1/tasks/call", {"concurrency": 8, "adaptive": True})
    job = await taken_by_hand(caller, "call", "calls")
    outage = {"attempt": job["attempt"], "error": "e", "error_type": "ConnectionError"}
    await caller.must("PUT", f"/v1/jobs/{job['job_id']}/fail", outage)
    await caller.must("DELETE", job["worker"])
    yield
    assert (await caller.must("GET", "/v1/tasks/call"))["current_concurrency"] == 5
    assert (await polled(caller, "call", "calls"))["job_id"] == job["job_id"]


@kind
async def settings_that_are_read_later(caller: Caller) -> AsyncIterator[None]:
    await caller.must("PUT", "/v1/secrets/s", {"value": "x" * 8, "tasks": ["echo"]})
    await caller.must("PUT", "/v1/channels/c", {"kind": "webhook", "url": caller.site.receiver})
    await caller.must("PUT", "/v1/alerts/a", {"watch": "waiting", "limit": 10**6, "queue": "*"})
    address = (await caller.must("PUT", "/v1/checkins/c", FAR))["path"]
    yield
    await caller.must("POST", address)
    assert (await caller.must("GET", "/v1/checkins/c"))["state"] == "ok"
    for listed in ("secrets", "channels", "alerts"):
        assert len((await caller.must("GET", f"/v1/{listed}"))["items"]) == 1


# Tables in which no kind of work has a row, and why.
NO_WORK = "No work waits on it; test_snapshot shows that it is stored and loaded."
UNUSED: dict[str, str] = {
    **dict.fromkeys(("audit_shares", "audit_definitions", "sign_ons", "spending"), NO_WORK),
    **dict.fromkeys(("key_uses", "revoked_keys"), NO_WORK),
    **dict.fromkeys(
        ("cell_identity", "cells", "cell_clusters", "placements", "shard_map", "shard_change"),
        "It needs cells; see tests/cells.",
    ),
    "failed_steps": "It holds no work, but only the workers that a step's next try avoids.",
    "lock_holders": "It holds no work. test_retained_locks follows it through a snapshot.",
    "shared_locks": "It holds no work. test_locks_after_the_caller follows it through a snapshot.",
    "loose_ends": "It holds no work. test_workflow_timeout_and_undo follows it through a snapshot.",
    "streamed_calls": "It holds no work. test_streamed_calls follows it to a new leader.",
    "erasures": "It holds no work. test_erased_jobs follows it through a snapshot.",
    **dict.fromkeys(("scrub_requests", "cleaned_stores"), "It holds no work; see test_scrubs."),
    "splits": "Only a split writes it, which is one of the disturbances.",
    "calendars": "Only keys of no tenant write it; test_api_calendars plans schedules by it.",
    "incidents": "Only the leader opens incidents; see test_restored and test_alerts_failover.",
    "incident_responses": "A row belongs to an incident; see test_escalation.",
    "alert_escalations": "A row belongs to an alert; see test_escalation.",
    "past_events": "From feature level 12 on it is empty, and `backlogs` has its rows.",
    "handled_events": "A row marks finished work; see test_handled_events.",
    "dropped_topics": "Only a full table of events writes it; see test_handled_events.",
    "relays": "It needs a database; see test_outbox_kills.",
    "stopping": "A row lasts only until a worker has stopped a cancelled job; see test_holding.",
}


# -- disturbances: each leaves `site.node` at the node that leads afterwards ---------------------


async def restart(site: Site) -> None:
    await site.node.stop()
    await site.node.start()


async def _hand_over_to_new_member(site: Site) -> None:
    old = site.node
    settings = site.settings("second", join=True, peers=(old.settings.advertise,))
    new = await site.start(settings)
    await site.admin.must("POST", "/v1/cluster/members", {"id": settings.advertise})
    await until(lambda: settings.advertise in old.raft.voters())
    await site.admin.must("POST", "/v1/cluster/transfer", {"to": settings.advertise})
    site.node = new


async def new_member(site: Site) -> None:
    await _hand_over_to_new_member(site)
    assert site.node.raft.consensus.newest_snapshot is None, "it was to replay the log"


async def snapshot_install(site: Site) -> None:
    await site.node.raft.consensus.snapshot_now()
    await _hand_over_to_new_member(site)
    assert site.node.raft.consensus.newest_snapshot is not None, "it was to get a snapshot"


async def restore_backup(site: Site) -> None:
    path, settings = await site.backup(), site.settings("restored")
    await site.node.stop()
    with open_backup_file(path) as bundle:
        restore(bundle, settings, None, 1_000_000)
    site.node = await site.start(settings)


async def split_off(site: Site) -> None:
    await site.remove_shared_workers()
    site.node = await site.split(ENCRYPTED)


async def split_off_another(site: Site) -> None:
    await site.tenant("other")
    await site.split("other")


async def continuity_faults(
    site: Site, disturb: Callable[[Site], Awaitable[None]], kinds: list[Work], seconds: float = 30
) -> list[str]:
    heard.clear()
    caller = await site.tenant(ENCRYPTED)
    await caller.must("POST", "/v1/queues/held/pause", {})
    begun = {work.__name__: work(caller) for work in kinds}
    async with AsyncExitStack() as workers:

        async def start_worker(*queues: str) -> None:
            key = caller.key
            if caller.job_tenant:  # a shared worker, in the cell that has the tenant
                queues = tuple(f"{caller.job_tenant}.{queue}" for queue in queues)
                key += "@c2" * (disturb is split_off and len(queues) > 1)
            worker = Worker(app, nodes=site.url, key=key, queues=queues, grace=0)
            await workers.enter_async_context(worker)

        await start_worker(QUEUE)
        for work in begun.values():
            await anext(work)
        empty = {
            table.section for resource_type in RESOURCE_TYPES for table in resource_type.tables
        } - site.sections().keys()
        assert kinds is not KINDS or empty <= UNUSED.keys(), "no kind of work has a row there"
        await workers.aclose()
        await disturb(site)
        await site.node.ready()
        await until(lambda: site.node.raft.is_leader)
        await start_worker(QUEUE, "held", "later")
        await caller.must("POST", "/v1/queues/held/resume", {})
        faults = []
        for name, work in reversed(begun.items()):
            try:
                await asyncio.wait_for(anext(work, None), seconds)
            except (AssertionError, TimeoutError) as error:
                faults.append(f"{name} did not finish: {error!r}")
        return faults


@pytest.mark.counts_work
@pytest.mark.parametrize(
    "disturb",
    [
        restart,
        new_member,
        snapshot_install,
        pytest.param(restore_backup, marks=pytest.mark.real),  # A backup uses sendfile.
        split_off,
        split_off_another,
    ],
)
# The kinds of work use short names, which a key without a tenant cannot use for a tenant.
@pytest.mark.parametrize(
    "every_way", nightly.first(1, [way for way in WAYS if way != "no tenant"]), indirect=True
)
@pytest.mark.usefixtures("every_way")
async def test_work_in_progress_continues_to_its_end(
    site: Site, disturb: Callable[[Site], Awaitable[None]]
) -> None:
    require_none(await continuity_faults(site, disturb, KINDS))


async def test_a_planted_table_that_is_not_restored_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Rules, "load", lambda self, rows: None)
    kinds = [a_rule_a_hook_and_a_template]
    assert await continuity_faults(site, restore_backup, kinds, seconds=0.5)
