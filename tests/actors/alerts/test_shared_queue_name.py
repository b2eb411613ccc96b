"""An application may have its own queue `notifications`, which never holds alert notifications."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cluster.actors.alerts import evaluator
from cluster.actors.alerts.watched_values import AlertMeasurements
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.base.feature_levels import LEVEL_18, LEVEL_19
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.reducers.limits.assignment_checks import limit_checks
from cluster.machine.state import State
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.rows import Limit
from cluster.machine.stored.nodes.commands import RaiseLevel
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.projections.outcome_counts_for_alerts import OutcomeTracker
from quorate import Client
from tests.actors.alerts.webhook_receiver import cluster, receiver
from tests.machine_driver import apply_batch, tell

QUEUE, TASK = NOTIFICATION_LANE


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluator, "CHECK_INTERVAL_S", 0.5)


async def fire(client: Client, url: str) -> None:
    await client.channels.set("ops", "webhook", url=f"{url}hook")
    await client.alerts.set("full", "waiting", 1, queue="mail", notify=["ops"], quiet=0)
    await client.submit("send", queue="mail")


@pytest.mark.parametrize("setting", [{"paused": True}, {"concurrency": 1}, {"rate": "1/h"}])
async def test_a_pause_or_limit_of_the_queue_holds_no_notification(
    tmp_path: Path, setting: dict[str, Any]
) -> None:
    async with receiver() as (people, url), cluster(tmp_path) as client:
        send = client.transport.json
        await send("PATCH", f"/v1/queues/{QUEUE}", setting)
        for _ in range(2):
            await client.submit("push", queue=QUEUE)
        offer = {"tasks": ["push"], "queues": [QUEUE], "speaks": [], "slots": 2}
        worker = await send("POST", "/v1/workers", offer)
        taken = await send("POST", f"/v1/workers/{worker['worker_id']}/poll", {"wait": 1})
        assert len(taken["jobs"]) == ("paused" not in setting)
        await fire(client, url)
        async with asyncio.timeout(5):  # The worker's lease lasts longer.
            assert (await people.next())["type"] == "alert.firing"
        warnings = (await send("GET", "/v1/cluster"))["warnings"]
        assert not any("notifications are paused" in text for text in warnings)


async def test_a_purge_spares_the_notifications_that_a_pause_of_their_task_holds(
    tmp_path: Path,
) -> None:
    async with receiver() as (people, url), cluster(tmp_path) as client:
        await client.task_names.pause(TASK)
        await client.submit("push", queue=QUEUE)
        await fire(client, url)
        await asyncio.sleep(10)
        assert people.got.empty()
        purged = await client.transport.json("POST", f"/v1/queues/{QUEUE}/purge", {})
        assert purged["cancelled"] == 1
        await client.task_names.resume(TASK)
        assert (await people.next())["type"] == "alert.firing"


async def test_the_jobs_of_the_application_start_no_internal_worker(tmp_path: Path) -> None:
    async with cluster(tmp_path) as client:
        await client.submit("push", queue=QUEUE)
        await asyncio.sleep(1)
        assert (await client.transport.json("GET", "/v1/workers"))["items"] == []


def test_level_19_releases_the_notifications() -> None:
    state = State()
    tell(state, RaiseLevel(LEVEL_18))
    tell(state, SetControl("queue", QUEUE, paused=True))
    tables = state.tables
    tables.limits.put(Limit("queue", QUEUE, concurrency=1))
    ready = ReadyQueues()
    ready.rebuild(state)
    assert tables.controls.holds(NOTIFICATION_LANE)
    assert limit_checks(tables, NOTIFICATION_LANE)
    assert not ready.may_start(*NOTIFICATION_LANE)
    ready.feed(apply_batch(state, RaiseLevel(LEVEL_19)).effects)
    assert not tables.controls.holds(NOTIFICATION_LANE)
    assert not limit_checks(tables, NOTIFICATION_LANE)
    assert ready.may_start(*NOTIFICATION_LANE)
    assert not ready.may_start(QUEUE, "push")


def submit(state: State, task: str, count: int) -> None:
    tell(state, SubmitJobs([JobGroup(JobSpec(task, QUEUE), [b"1"] * count)]))


@pytest.mark.parametrize("subject", ["", QUEUE])
def test_alerts_measure_the_waiting_jobs_of_the_application(subject: str) -> None:
    state = State()
    submit(state, TASK, 5)
    state.now_ms += 20_000
    submit(state, "push", 2)
    ready = ReadyQueues()
    ready.rebuild(state)
    measures = AlertMeasurements(state, ready, OutcomeTracker(State), state.now_ms + 7_000, 0)
    for watch, value in {"waiting": 2, "oldest": 7}.items():
        reading = measures.read(Alert("a", watch, 1, "queue" if subject else "", subject), subject)
        assert reading is not None
        assert reading.value == value
        assert measures.names(Alert("a", watch, 1, "queue", "*")) == [QUEUE]


async def test_a_wildcard_alert_sees_the_failures_of_the_application(tmp_path: Path) -> None:
    async with receiver() as (people, url), cluster(tmp_path) as client:
        send = client.transport.json
        await client.channels.set("ops", "webhook", url=f"{url}hook")
        await client.alerts.set("bad", "failures", 1, queue="*", notify=["ops"], quiet=0)
        await client.submit("push", queue=QUEUE, max_retries=0)
        offer = {"tasks": ["push"], "queues": [QUEUE], "speaks": []}
        worker = await send("POST", "/v1/workers", offer)
        (job,) = (await send("POST", f"/v1/workers/{worker['worker_id']}/poll", {"wait": 1}))[
            "jobs"
        ]
        await send("PUT", f"/v1/jobs/{job['job_id']}/fail", {"attempt": 1, "error": "e"})
        assert (await people.next())["type"] == "alert.firing"
        await asyncio.sleep(3)  # The delivered notification is no success of the application.
        assert people.got.empty()
