"""Tests that an alert sends one notification when it fires and one when it is resolved."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession

from cluster.actors.alerts import evaluator as watch
from cluster.actors.alerts import lasting_problems
from cluster.actors.alerts.lasting_problems import CriticalProblem, LastingProblems
from quorate import Client, Scheduler, Worker
from quorate.errors import Conflict, ValidationError
from tests.actors.alerts.webhook_receiver import SECRET, cluster, receiver


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)


async def test_an_alert_notifies_when_it_fires_and_when_it_resolves(tmp_path: Path) -> None:
    """Notifications are sent even while all queues are paused and new jobs are rejected."""
    async with receiver() as (people, place), cluster(tmp_path) as client:
        people.answers = [503, 200]  # the first try fails
        await client.channels.set("ops", "webhook", url=f"{place}hook", secret=SECRET)
        alert = await client.alerts.set(
            "too many", "waiting", 2, queue="mail", notify=["ops"], quiet=0, note="call ann"
        )
        assert alert.open == 0
        await client.queues.pause("*", note="wrong prices")
        ids = [(await client.submit("send", queue="mail")).id for _ in range(2)]
        await client.transport.request("POST", "/v1/cluster/overload", b'{"stage": 3}')
        told = await people.next()
        assert told["type"] == "alert.firing"
        assert told["data"]["queue"] == "mail"
        assert told["data"]["text"] == "2 jobs wait for a worker"
        assert told["data"]["note"] == "call ann"
        assert [view.open for view in await client.alerts.list()] == [1]
        await client.jobs.cancel(ids[0])
        assert (await people.next())["type"] == "alert.over"
        (incident,) = [each async for each in client.alerts.incidents()]
        assert incident.over_at is not None
        assert len(incident.job_ids) == 2  # one message each
        job = await client.jobs.get(incident.job_ids[0], wait=10)
        assert job.status == "completed"
        assert people.got.empty()
        with pytest.raises(Conflict, match="too many"):
            await client.channels.delete("ops")
        await client.alerts.delete("too many")
        await client.channels.delete("ops")


async def test_each_schedule_that_fails_is_an_incident(tmp_path: Path) -> None:
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("ops", "slack", url=f"{place}slack")
        await client.alerts.set(
            "broken", "failures", 1, schedule="*", notify=["ops"], quiet=0, note="<!channel>"
        )
        for name in ("a", "b"):
            await client.schedules.create(
                "none", id=name, every=3600, queue_timeout=0.01, max_retries=0
            )
        for name in ("a", "b"):
            await client.schedules.trigger(name)
        texts = sorted([(await people.next())["text"] for _ in range(2)])
        assert texts[0].startswith("Alert: broken (schedule a): the run of 20")
        assert " failed: nobody started it before expires_at (job 1)\n&lt;!channel&gt;" in texts[0]
        assert "schedule b): the run of 20" in texts[1]
        assert texts[0].endswith("/#schedules?schedule=a")  # a link to the dashboard


async def test_a_permanently_failed_undo_is_an_incident_until_its_dead_letter_is_purged(
    tmp_path: Path,
) -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    def work(payload: dict[str, Any] | None) -> None:
        if payload is not None:
            raise ValueError("no")

    steps = [
        {"id": "charge", "name": "work", "undo": {"name": "work", "max_retries": 0}},
        {"id": "ship", "name": "work", "payload": {}, "after": ["charge"], "max_retries": 0},
    ]
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        await client.alerts.set("half", "undos", 1, notify=["ops"], quiet=0)
        async with Worker(app, nodes=client.transport.nodes, slots=2, grace=0):
            run = await client.workflows.submit("order", steps)
            text = f"1 workflow is not completely undone; the latest is {run.id} (order)"
            assert (await people.next())["data"]["text"] == text
        undo = (await client.workflows.get(run.id)).step("charge").undo
        assert undo is not None
        await client.transport.request(
            "POST", "/v1/dlq/purge", msgspec.json.encode({"ids": [undo.job_id]})
        )
        assert (await people.next())["type"] == "alert.over"


async def test_simultaneous_incidents_share_one_message(tmp_path: Path) -> None:
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        jobs = [await client.submit("send", queue=f"q{n}") for n in range(8)]
        await client.alerts.set("full", "waiting", 1, queue="*", notify=["ops"], quiet=0)
        told = await people.next()
        assert (
            "1 job waits for a worker; the same applies to 7 others: q1, q2" in told["data"]["text"]
        )
        assert (await client.alerts.get("full")).open == 8
        for job in jobs:
            await client.jobs.cancel(job.id)
        told = await people.next()
        assert told["type"] == "alert.over"
        assert told["data"]["text"].endswith(
            "; the same applies to the 7 others that were reported with it"
        )
        while (await client.alerts.get("full")).open:
            pass  # each request paces the loop
        assert people.got.empty()


async def test_a_channel_test_reports_delivery_or_the_error(tmp_path: Path) -> None:
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("pager", "pagerduty", url=f"{place}pager", secret="r" * 32)
        assert (await client.channels.test("pager")).delivered
        assert (await people.next())["routing_key"] == "r" * 32
        people.answers = [403]
        view = await client.channels.test("pager")
        assert (view.delivered, view.detail) == (
            False,
            "the receiver answered with HTTP status 403: <no>",
        )
        shown = msgspec.json.encode(await client.channels.list())
        assert b"rrrr" not in shown
        assert b"/pager" not in shown


async def test_a_channel_outside_the_allowed_addresses_gets_nothing(tmp_path: Path) -> None:
    async with (
        receiver() as (people, place),
        cluster(tmp_path, alerts_to="10.0.0.0/8") as client,
    ):
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        view = await client.channels.test("ops")
        assert not view.delivered
        assert "does not resolve to an allowed address" in view.detail
        assert people.got.empty()


async def test_a_tenants_channel_reaches_no_private_address_by_default(tmp_path: Path) -> None:
    async with receiver() as (people, place), cluster(tmp_path) as anybody:
        url, first = anybody.transport.nodes[0], await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            key = (await admin.access.create("ops", "admin", tenant="red")).key
            async with Client(url, key=key) as red:
                await red.channels.set("hook", "webhook", url=f"{place}hook")
                server = place.replace("http:", "smtp:").rstrip("/")
                mail = {"sender": "a@example.com", "receivers": ["b@example.com"]}
                await red.channels.set("mail", "email", url=server, **mail)
                for name in ("hook", "mail"):
                    view = await red.channels.test(name)
                    assert not view.delivered
                    assert "public" in view.detail and "alerts_to" in view.detail
            assert not (await admin.channels.test("red.hook")).delivered
            assert people.got.empty()
            await admin.channels.set("ops.hook", "webhook", url=f"{place}hook")
            assert (await admin.channels.test("ops.hook")).delivered


REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"watch": "failures", "limit": 1}, "give exactly one of schedule, task, queue"),
    (
        {"watch": "failures", "limit": 0.5, "task": "x"},
        "the threshold (`limit`) of an alert on failures must be 1 to 1000000",
    ),
    ({"watch": "waiting", "limit": 1, "task": "x"}, "waiting can be watched only for: queue"),
    ({"watch": "silence", "limit": 1, "task": "*"}, "give its name"),
    ({"watch": "failures", "limit": 1, "schedule": "x"}, "there is no schedule 'x'"),
    ({"watch": "waiting", "limit": 1, "window": 60}, "applies only to alerts on failure_rate"),
    ({"watch": "waiting", "limit": 1, "notify": ["x"]}, "there is no channel 'x'"),
    ({"watch": "utilisation", "limit": 1, "queue": "x", "task": "y"}, "only to the whole cluster"),
]


async def test_what_makes_no_sense_is_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path) as client:
        for said, why in REFUSED:
            with pytest.raises(ValidationError) as refused:
                await client.alerts.set("x", **said)
            assert why in str(refused.value)
        with pytest.raises(ValidationError, match="url: a channel of kind slack needs this field"):
            await client.channels.set("x", "slack")
        with pytest.raises(ValidationError, match="smtp:// or smtps://"):
            await client.channels.set("x", "email", url="http://a", sender="a@b", receivers=["a@b"])
        with pytest.raises(ValidationError, match="An address, as ann@example"):
            mail = {"url": "smtp://a", "sender": "a@b", "receivers": ["<b>"]}
            await client.channels.set("x", "email", **mail)
        assert not await client.alerts.list()


async def fail(client: Client, name: str) -> None:
    """Submits a job of the task `name` and fails it permanently."""
    job = await client.submit(name, max_retries=0)
    call = client.transport.json
    worker = await call(
        "POST", "/v1/workers", {"tasks": [name], "queues": ["default"], "speaks": []}
    )
    place = f"/v1/workers/{worker['worker_id']}"
    await call("POST", f"{place}/poll", {"max": 1, "wait": 5})
    failure = {"worker_id": worker["worker_id"], "attempt": 1, "error_type": "E", "error": "no"}
    await call("PUT", f"/v1/jobs/{job.id}/fail", failure)


async def test_a_tenant_has_alerts_and_channels_of_its_own(tmp_path: Path) -> None:
    async with (
        receiver() as (people, place),
        cluster(tmp_path, encryption_key="ab" * 32, alerts_to="127.0.0.1") as anybody,
    ):
        url, first = anybody.transport.nodes[0], await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            keys = [
                (await admin.access.create("ops", role, tenant=tenant, payloads=True)).key
                for tenant, role in (("red", "admin"), ("blue", "operator"))
            ]
            async with Client(url, key=keys[0]) as red, Client(url, key=keys[1]) as blue:
                await admin.secrets.set("key", "nobody else may use it", tasks=[])
                await red.secrets.set("key", SECRET, tasks=[])
                for client in (red, blue, admin):
                    await client.channels.set("ops", "webhook", url=f"{place}hook")
                await red.channels.set("ops", "webhook", url=f"{place}hook", secret="secret://key")
                await red.alerts.set("slow", "waiting", 2, queue="*", notify=["ops"])
                for client in (blue, red):
                    for _ in range(2):
                        await client.submit("send", queue="mail")
                data = (await people.next())["data"]
                assert (data["alert"], data["queue"]) == ("slow", "mail")
                assert [each.open for each in await red.alerts.list()] == [1]
                assert [each.subject async for each in red.alerts.incidents()] == ["mail"]
                assert not await blue.alerts.list()
                assert not [each async for each in blue.alerts.incidents()]
                assert [each.name for each in await blue.channels.list()] == ["ops"]
                names = [each.name for each in await admin.channels.list()]
                assert names == ["blue.ops", "ops", "red.ops"]
                await red.alerts.set("broken", "failures", 1, task="charge", notify=["ops"])
                for client in (admin, red):
                    await fail(client, "charge")
                data = (await people.next())["data"]
                assert (data["alert"], data["task"]) == ("broken", "charge")
                assert data["text"].startswith("1 job failed")  # the admin's job is not counted
                assert {each.name: each.task for each in await red.alerts.list()} == {
                    "broken": "charge", "slow": None
                }  # fmt: skip
                with pytest.raises(ValidationError, match="counted for all tenants together"):
                    await red.alerts.set("x", "workers", 1, task="send")
                for watched in ("utilisation", "waiting"):
                    with pytest.raises(ValidationError):
                        await red.alerts.set("x", watched, 1)
                assert people.got.empty()  # blue's jobs fired no alert


async def test_a_missed_or_failed_check_in_fires_an_alert(tmp_path: Path) -> None:
    """The incident of a failed check-in is resolved by its next successful run."""
    async with receiver() as (people, place), cluster(tmp_path) as client, ClientSession() as web:
        await client.channels.set("ops", "webhook", url=f"{place}hook", secret=SECRET)
        view = await client.checkins.set("backup", every_seconds=3600)
        tells = f"{client.transport.nodes[0]}{view.path}"
        await client.alerts.set("crons", "checkins", 1, checkin="*", notify=["ops"], quiet=0)
        async with web.post(f"{tells}/3", data="disk full") as answer:
            assert answer.status == 204
        told = (await people.next())["data"]
        assert (told["checkin"], told["text"]) == ("backup", "its last run failed: disk full")
        async with web.head(tells) as answer:
            assert answer.status == 204
        assert (await people.next())["data"]["text"] == "it checks in on time"
        await client.checkins.set("sync", every_seconds=1, grace_seconds=1)
        assert "never checked in" in (await people.next())["data"]["text"]
        await client.checkins.delete("sync")
        assert "check-in no longer exists" in (await people.next())["data"]["text"]


async def test_a_new_cause_pages_with_a_new_key_after_an_acknowledgement(tmp_path: Path) -> None:
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("pager", "pagerduty", url=f"{place}pager", secret="k" * 32)
        await client.alerts.set("full", "waiting", 1, notify=["pager"])
        await client.submit("send", queue="mail")
        key = (await people.next())["dedup_key"]
        await client.alerts.acknowledge((await client.alerts.get("full")).incidents[0].id)
        assert (await people.next())["event_action"] == "acknowledge"
        await client.submit("send", queue="sms")
        resolution, page = [await people.next() for _ in range(2)]
        assert (resolution["event_action"], resolution["dedup_key"]) == ("resolve", key)
        assert page["event_action"] == "trigger"
        assert page["dedup_key"] != key
        assert "queue sms" in page["payload"]["summary"]


async def test_each_critical_problem_reaches_the_channel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lasting_problems, "LASTING_MS", 100)
    async with receiver() as (people, place), cluster(tmp_path) as client:
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        await client.alerts.set("critical", "problems", 1, notify=["ops"], quiet=0)
        jobs = []
        for task in ("first", "second"):
            jobs.append(await client.submit(task))
            assert f"1 job of {task} in default: no worker" in (await people.next())["data"]["text"]
        for job in jobs:
            await client.jobs.cancel(job.id)
        assert (await people.next())["type"] == "alert.over"


def test_the_problems_of_a_rolling_restart_do_not_add_up() -> None:
    lasting = LastingProblems()
    problem = CriticalProblem("node_missing", "")
    readings = [lasting.read({f"n{at_s // 25}": problem}, at_s * 1000) for at_s in range(0, 75, 5)]
    assert readings == [None] * 6 + [{}] * 9
