"""Tests that notifications arrive once and in order, even if receivers fail or are slow."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.actors.alerts import evaluator as watch
from cluster.actors.alerts import incident_commands as telling
from cluster.actors.alerts import notification_worker as lanes
from cluster.actors.alerts.notification_sender import NotDeliveredError
from cluster.actors.alerts.notification_worker import ChannelSendQueues
from cluster.machine.stored.jobs.rows import RetrySpec
from quorate import Client
from quorate.testing import local_node
from quorate.wire.frames.from_node import Assignment
from tests.outside.mail_server import SILENCE, mail_server
from tests.outside.receivers import Hook, PagerDuty, receiving

ROUTING_KEY = "r" * 32


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    quick = replace(telling.NOTIFICATION_SPEC, retry=RetrySpec("fixed", 50, 50, jitter=False))
    monkeypatch.setattr(telling, "NOTIFICATION_SPEC", quick)


@asynccontextmanager
async def cluster(folder: Path | None = None, **settings: Any) -> AsyncIterator[Client]:
    async with local_node(folder, **settings) as url, Client(url) as client:
        await client.upgrade()
        yield client


async def ended(client: Client) -> list[Any]:
    """Returns the results of the notification jobs of the only incident, which must be over."""
    (incident,) = [each async for each in client.alerts.incidents()]
    assert incident.over_at is not None
    return [await client.handle(each).result(20) for each in incident.job_ids]


async def test_an_incident_that_ends_while_pagerduty_is_throttled_pages_nobody() -> None:
    pager = PagerDuty()
    async with receiving(pager=pager) as place, cluster() as client:
        await client.channels.set("ops", "pagerduty", url=f"{place}pager", secret=ROUTING_KEY)
        pager.is_throttled = True
        await client.alerts.set("full", "waiting", 1, queue="q", notify=["ops"], quiet=0)
        job = await client.submit("nobody takes it", queue="q")
        assert await asyncio.wait_for(pager.tried.get(), 20) == "trigger"
        await client.jobs.cancel(job.id)
        while await asyncio.wait_for(pager.tried.get(), 20) != "resolve":
            pass
        pager.is_throttled = False
        assert await ended(client) == [
            "the incident ended before its notification could be sent",
            "the receiver answered with HTTP status 202",
        ]
        assert pager.open == set()
        assert pager.pages == []


async def fire(client: Client, *notify: str) -> str:
    """Makes an alert fire by submitting a job that no worker takes. Returns the job's id."""
    await client.alerts.set("full", "waiting", 1, queue="q", notify=notify, quiet=0)
    return (await client.submit("nobody takes it", queue="q")).id


async def test_clusters_that_share_a_routing_key_page_separately() -> None:
    pager = PagerDuty()
    async with receiving(pager=pager) as place:
        for _ in range(2):
            async with cluster() as client:
                await client.channels.set(
                    "ops", "pagerduty", url=f"{place}pager", secret=ROUTING_KEY
                )
                await fire(client, "ops")
                await asyncio.wait_for(pager.tried.get(), 20)
        assert len(pager.pages) == 2


async def test_a_pagerduty_channel_test_resolves_itself_and_can_page_again() -> None:
    pager = PagerDuty()
    async with receiving(pager=pager) as place, cluster() as client:
        await client.channels.set("ops", "pagerduty", url=f"{place}pager", secret=ROUTING_KEY)
        for _ in range(2):
            assert (await client.channels.test("ops")).delivered
            assert pager.open == set()
        assert len(pager.pages) == 2


async def test_a_channel_that_was_notified_of_firing_also_gets_the_resolution() -> None:
    """This holds even if the channel has since been removed from the alert."""
    pager, hook = PagerDuty(), Hook()
    async with receiving(pager=pager, hook=hook) as place, cluster() as client:
        await client.channels.set("old", "pagerduty", url=f"{place}pager", secret=ROUTING_KEY)
        await client.channels.set("new", "webhook", url=f"{place}hook")
        job_id = await fire(client, "old")
        assert await asyncio.wait_for(pager.tried.get(), 20) == "trigger"
        await client.alerts.set("full", "waiting", 1, queue="q", notify=["new"], quiet=0)
        await client.jobs.cancel(job_id)
        assert (await hook.next())["type"] == "alert.over"
        assert await asyncio.wait_for(pager.tried.get(), 20) == "resolve"
        assert len(pager.pages) == 1
        assert pager.open == set()


async def test_deleting_an_alert_resolves_its_pagerduty_incident() -> None:
    """Otherwise PagerDuty would page forever. The webhook channel gets no notification."""
    pager, hook = PagerDuty(), Hook()
    async with receiving(pager=pager, hook=hook) as place, cluster() as client:
        await client.channels.set("pager", "pagerduty", url=f"{place}pager", secret=ROUTING_KEY)
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        await fire(client, "pager", "ops")
        assert (await hook.next())["type"] == "alert.firing"
        assert await asyncio.wait_for(pager.tried.get(), 20) == "trigger"
        await client.alerts.delete("full")
        assert await asyncio.wait_for(pager.tried.get(), 20) == "resolve"
        assert pager.open == set()
        assert hook.got.empty()


@pytest.mark.counts_work
@pytest.mark.real
async def test_each_receiver_of_a_mail_gets_it_once() -> None:
    answers = {"RCPT TO:<bob@": ["450 Greylisted", "450 Greylisted", "250 ok"]}
    async with mail_server(answers) as (server, port), cluster() as client:
        receivers = ["ann@d.example", "bob@d.example"]
        await client.channels.set(
            "ops", "email", url=f"smtp://127.0.0.1:{port}", sender="a@b.example",
            receivers=receivers,
        )  # fmt: skip
        job_id = await fire(client, "ops")
        while not (found := [each async for each in client.alerts.incidents()]):
            pass  # each request paces the loop
        message = found[0].job_ids[0]
        assert await client.handle(message).result(20) == "the mail server accepted the message"
        assert [each.receivers for each in server.mails] == [[each] for each in receivers]
        ids = {each.message["Message-ID"] for each in server.mails}
        assert len(ids) == 1
        await client.jobs.cancel(job_id)


@pytest.mark.real
async def test_a_silent_mail_server_keeps_no_other_channel_waiting() -> None:
    hook = Hook()
    async with (
        mail_server({"MAIL": [SILENCE]}) as (server, port),
        receiving(hook=hook) as place,
        cluster() as client,
    ):
        await client.channels.set(
            "slow", "email", url=f"smtp://127.0.0.1:{port}", sender="a@b.example",
            receivers=["ann@d.example"],
        )  # fmt: skip
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        job_id = await fire(client, "slow", "ops")
        await asyncio.wait_for(server.is_silent.wait(), 20)
        assert (await hook.next())["type"] == "alert.firing"
        await client.jobs.cancel(job_id)
        assert (await hook.next())["type"] == "alert.over"


async def test_a_retry_after_header_overrides_the_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    late = replace(
        telling.NOTIFICATION_SPEC, retry=RetrySpec("fixed", 3_600_000, 3_600_000, jitter=False)
    )
    monkeypatch.setattr(telling, "NOTIFICATION_SPEC", late)
    hook = Hook()
    hook.answers, hook.refusal = [429, 503], {"Retry-After": "0"}
    async with receiving(hook=hook) as place, cluster() as client:
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        await fire(client, "ops")
        assert (await hook.next())["type"] == "alert.firing"


async def warnings(client: Client) -> list[str]:
    return list((await client.transport.json("GET", "/v1/cluster"))["warnings"])


async def test_a_broken_channel_is_reported_in_its_state_and_the_warnings() -> None:
    hook = Hook()
    async with receiving(hook=hook) as place, cluster() as client:
        await client.channels.set("ops", "webhook", url=f"{place}hook")
        (view,) = await client.channels.list()
        assert (view.state, view.error) == ("untried", None)
        await client.alerts.set("other", "waiting", 9, queue="q", notify=["ops"])
        assert "`quorate channels test ops`" in (await warnings(client))[-1]
        hook.answers = [404] * 1_000
        await fire(client, "ops")
        while (await client.channels.list())[0].state == "untried":
            pass  # each request paces the loop
        (view,) = await client.channels.list()
        assert (view.state, view.error) == (
            "broken",
            "the receiver answered with HTTP status 404: no",
        )
        assert "alerts have not reached ops since" in (await warnings(client))[-1]
        hook.answers.clear()  # the receiver works again
        assert (await hook.next())["type"] == "alert.firing"
        while (await client.channels.list())[0].state == "broken":
            pass
        assert (await client.channels.list())[0].broken_at is None


def _job(job_id: int) -> Assignment:
    return Assignment(job_id, 1, "n", "q", b"", 0, 0, 0, 0)


async def _turns() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_notifications_queued_behind_a_failed_one_are_deferred(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lanes, "LANE_MAX", 3)
    seen, off = list[int](), dict[int, str]()
    began, answer = asyncio.Event(), asyncio.Event()

    async def deliver(job: Assignment) -> NotDeliveredError | None:
        seen.append(job.job_id)
        if job.job_id != 1:
            return None
        began.set()
        await answer.wait()
        return NotDeliveredError("down")

    async def put_off(jobs: Any, error: NotDeliveredError | None) -> None:
        off.update((job.job_id, str(error)) for job in jobs)

    found = ChannelSendQueues(deliver, put_off)
    await found.add({"slow": [_job(n) for n in range(1, 6)], "ops": [_job(6)]})
    await began.wait()
    assert seen == [1, 6]
    assert off == {4: "None", 5: "None"}  # the lane is full
    answer.set()
    await _turns()
    assert off == {4: "None", 5: "None", 2: "down", 3: "down"}
    await found.add({"slow": [_job(7)]})
    await _turns()
    assert seen == [1, 6, 7]


async def test_secrets_that_a_receiver_echoes_are_redacted() -> None:
    """Many users can read a channel's error, even without an API key."""
    hook = Hook()
    async with receiving(hook=hook) as place, cluster() as client:
        hook.answers, hook.repeats = [404, 404], True
        await client.channels.set("chat", "slack", url=f"{place}hook?token=T0/B0%26X1")
        await client.channels.set("pager", "pagerduty", url=f"{place}hook", secret=ROUTING_KEY)
        for name in ("chat", "pager"):
            said = (await client.channels.test(name)).detail
            assert said.startswith("the receiver answered with HTTP status 404: Cannot POST ")
            assert "T0/B0" not in said
            assert ROUTING_KEY not in said
