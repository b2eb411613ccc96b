"""Tests that an unacknowledged incident escalates once, even if the leader changes."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cluster.actors.alerts import evaluator as watch
from cluster.actors.alerts.conditions_and_transitions import REMINDER_MS
from cluster.actors.alerts.incident_commands import acknowledge_command, escalation_command
from cluster.actors.alerts.notification_formats import IncidentMessage, build_channel_request
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.clock import ManualClock
from cluster.machine import snapshot
from cluster.machine.base.command_results import DONE, Rejected
from cluster.machine.commands import CancelJobs, Command, JobGroup, SubmitJobs
from cluster.machine.effects import new_effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_12
from cluster.machine.reducers.alerts.views import escalations, incident_responses
from cluster.machine.reducers.registry import TENANT_DELETIONS
from cluster.machine.state import State
from cluster.machine.stored.alerts import tables as alerts_tables
from cluster.machine.stored.alerts.commands import SetAlert, SetChannel, SetEscalatingAlert
from cluster.machine.stored.alerts.rows import Alert, Channel, Incident
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.projections.outcome_counts_for_alerts import OutcomeTracker
from quorate import Client
from quorate.cli import main
from quorate.errors import Conflict, NotFound, QuorateError, ValidationError
from quorate.node import Node, Settings
from quorate.testing import free_port, local_node
from tests.machine_driver import apply_batch

DELAY_MS = 900_000
ALERT = Alert("full", "waiting", 1, "queue", "*", quiet_ms=2 * DELAY_MS, notify=("ops",))
PATIENT = {"heartbeat_ms": 300, "election_min_ms": 3_000, "election_max_ms": 6_000}


class Site:
    """A state in which `queues` queues have a waiting job. `sent` lists its notifications."""

    def __init__(self, queues: int = 1) -> None:
        self.state, self.clock, self.sent = State(), ManualClock(1_000), list[tuple[str, str]]()
        self.state.level = HIGHEST_LEVEL
        self.tell(
            *(SubmitJobs([JobGroup(JobSpec("work", f"q{n}"), [b"1"])]) for n in range(queues)),
            *(SetChannel(name, Channel(name, "slack", "url")) for name in ("ops", "red.pager")),
            SetEscalatingAlert("full", ALERT, DELAY_MS, ("red.pager",)),
        )
        self.fail_over()

    def fail_over(self) -> None:
        """Continues from a snapshot, with a leader that remembers nothing."""
        self.state = snapshot.load([b"".join(snapshot.dump(self.state))])
        site: Any = self
        ended = OutcomeTracker(lambda: self.state)
        self._watch = watch.AlertEvaluator(site, site, self.clock, ReadyQueues(), ended)

    def tell(self, *commands: Command) -> list[Any]:
        results, _ = apply_batch(self.state, *commands, now_ms=self.clock.now_ms(), check=False)
        for command, result in zip(commands, results, strict=True):
            if result == DONE and (messages := getattr(command, "messages", None)):
                payloads = map(msgspec.json.decode, messages.payloads)
                self.sent += [(each["event"], each["channel"]) for each in payloads]
        return list(results)

    async def propose_all(self, commands: Sequence[Command]) -> None:
        self.tell(*commands)

    async def after(self, delay_ms: int) -> list[tuple[str, str]]:
        """Evaluates the alerts after a delay, and returns the new notifications."""
        self.clock.advance(delay_ms)
        await self._watch.evaluate()
        sent, self.sent = self.sent, []
        return sent

    @property
    def incidents(self) -> list[Incident]:
        return [*self.state.tables.incidents.rows()]


@pytest.mark.parametrize("queues", [1, 8])
async def test_an_incident_escalates_once_and_its_resolution_follows(queues: int) -> None:
    """Eight incidents share one summary message, so they share the escalation too."""
    site = Site(queues)
    assert await site.after(0) == [("firing", "ops")]
    site.fail_over()
    assert await site.after(DELAY_MS - 1) == []
    assert await site.after(1) == [("escalated", "red.pager")]
    again = escalation_command(site.state, site.incidents[-1], *escalations(site.state).rows())
    assert site.tell(again) == [Rejected.STALE_VERSION]
    site.fail_over()
    assert await site.after(DELAY_MS) == []
    site.tell(CancelJobs([*range(1, queues + 1)]))
    assert await site.after(0) == []
    assert await site.after(ALERT.quiet_ms) == [("over", "ops"), ("over", "red.pager")]


async def test_an_acknowledgement_stops_escalation_and_reminders_of_the_whole_summary() -> None:
    site = Site(8)
    await site.after(0)
    in_flight = escalation_command(site.state, site.incidents[0], *escalations(site.state).rows())
    first, second = (
        acknowledge_command(site.state, site.incidents[3], by) for by in ("ann", "bob")
    )
    assert site.tell(first, second, in_flight) == [DONE, *[Rejected.STALE_VERSION] * 2]
    site.fail_over()
    assert await site.after(2 * REMINDER_MS) == [("acknowledged", "ops")]
    assert {
        incident_responses(site.state).of(row.id).acknowledged_by for row in site.incidents
    } == {"ann"}


async def test_an_incident_escalates_only_while_its_condition_holds() -> None:
    site = Site()
    await site.after(0)
    site.tell(CancelJobs([1]))
    assert await site.after(DELAY_MS) == []
    site.tell(SubmitJobs([JobGroup(JobSpec("work", "q0"), [b"1"])]))
    assert await site.after(1) == [("escalated", "red.pager")]


async def test_side_rows_are_deleted_with_their_alert_incident_or_tenant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = Site()
    await site.after(0)
    assert site.tell(SetChannel("red.pager")) == [Rejected.IN_USE]
    for _ in TENANT_DELETIONS["alert"](site.state, "red", new_effects()):
        pass
    assert len(escalations(site.state)) == 0
    site.tell(SetEscalatingAlert("full", ALERT, 1, ("ops",)), SetAlert("full", ALERT))
    assert len(escalations(site.state)) == 0
    site.tell(acknowledge_command(site.state, site.incidents[0], "ann"))
    monkeypatch.setattr(alerts_tables, "OVER_MAX", 0)
    site.tell(SetEscalatingAlert("full", ALERT, 1, ("ops",)), SetAlert("full"))
    assert len(incident_responses(site.state)) == len(escalations(site.state)) == 0


@pytest.mark.parametrize(
    ("event", "action"), [("escalated", "trigger"), ("acknowledged", "acknowledge")]
)
def test_pagerduty_gets_the_matching_action(event: str, action: str) -> None:
    message = IncidentMessage("m", event, ALERT, Incident(1, "full", "q", "full", 1, key="k"), "")
    body = msgspec.json.decode(build_channel_request(Channel("p", "pagerduty"), message, 0).body)
    assert (body["event_action"], body["dedup_key"]) == (action, "quorate-k")


@pytest.mark.counts_work
@pytest.mark.real
async def test_three_nodes_escalate_once_while_the_leader_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.1)
    paged, ids = asyncio.Queue[str](), set[str]()

    async def take(request: web.Request) -> web.Response:
        kind = (await request.json())["type"]
        if request.headers["webhook-id"] not in ids:  # A replaced leader's message may be resent.
            ids.add(request.headers["webhook-id"])
            paged.put_nowait(kind)
        return web.Response()

    people = web.Application()
    people.router.add_post("/hook", take)
    raft, http = ([f"127.0.0.1:{free_port()}" for _ in range(3)] for _ in range(2))
    nodes = [
        Node(Settings(listen=raft[n], http=http[n], peers=tuple(raft), data=tmp_path / f"{n}",
                      fsync=False, **PATIENT))
        for n in range(3)
    ]  # fmt: skip
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(TestServer(people))
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        await asyncio.gather(*(node.ready() for node in nodes))
        client = await stack.enter_async_context(Client([f"http://{each}" for each in http]))

        async def cli(line: str) -> str:
            assert await asyncio.to_thread(main, [*line.split(), "--nodes", ",".join(http)]) == 0
            return capsys.readouterr().out

        async def next_page() -> str:
            with suppress(QuorateError):  # The last transfer may still be under way.
                await client.transfer_leadership()
            return await asyncio.wait_for(paged.get(), 60)

        await client.upgrade()
        await client.channels.set("pager", "webhook", url=str(server.make_url("/hook")))
        options = "--quiet 0 --escalate-to pager --escalate-after 1s"
        await cli(f"alerts set full waiting 1 --queue q {options}")
        job = await client.submit("nobody takes it", queue="q")
        assert await next_page() == "alert.escalated"
        (incident,) = (await client.alerts.get("full")).incidents
        assert "acknowledged_by" in await cli(f"alerts acknowledge {incident.id}")
        assert await next_page() == "alert.acknowledged"
        await client.jobs.cancel(job.id)
        assert await next_page() == "alert.over"
        incident = await client.alerts.acknowledge(incident.id)  # A repetition changes nothing.
        assert incident.escalated_at and incident.acknowledged_at
        assert len(incident.job_ids) == len(ids) == 3


async def test_bad_input_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    async with local_node(tmp_path) as url, Client(url) as client:
        await client.upgrade()
        await client.channels.set("pager", "slack", url=f"{url}/never-called")
        for kind, limit, options, text in (
            ("waiting", 1, {"escalate_to": ["x"], "escalate_after": 60}, "no channel 'x'"),
            ("waiting", 1, {"escalate_to": ["pager"], "escalate_after": 0}, ">= 1"),
            ("slowdown", 1, {"task": "*"}, "must be 1.1 to"),
            ("slowdown", 3, {"queue": "q"}, "only for: task"),
            ("workers_lost", 30, {}, "must be 0.000001 to 1"),
            ("workers_lost", 0.3, {"queue": "*"}, "only one queue at a time"),
        ):
            with pytest.raises(ValidationError, match=text):
                await client.alerts.set("a", kind, limit, **options)
        with pytest.raises(ValueError, match="together"):
            await client.alerts.set("a", "waiting", 1, escalate_to=["pager"])
        assert not await client.alerts.list()
        for unknown in ("7", "seven"):
            with pytest.raises(NotFound, match="no alert incident has the id"):
                await client.alerts.acknowledge(unknown)
        await client.alerts.set(
            "a", "workers", 1, lasting="1h", escalate_to=["pager"], escalate_after="1h"
        )
        with pytest.raises(Conflict, match="the alert 'a' uses this channel"):
            await client.channels.delete("pager")
        while not (found := (await client.alerts.get("a")).incidents):
            pass  # Each response takes a moment.
        with pytest.raises(Conflict, match="has not fired yet"):
            await client.alerts.acknowledge(found[0].id)


def test_the_commands_need_their_feature_level() -> None:
    site = Site()
    site.state.level = LEVEL_12 - 1
    assert site.tell(SetEscalatingAlert("b", ALERT, 1, ("ops",))) == [Rejected.UNDECODABLE]


async def test_the_quiet_period_begins_again_when_the_condition_returns() -> None:
    site = Site()
    site.tell(SetAlert("full", msgspec.structs.replace(ALERT, quiet_ms=1_000)))
    await site.after(0)
    site.tell(CancelJobs([1]))
    await site.after(0)
    (submitted,) = site.tell(SubmitJobs([JobGroup(JobSpec("work", "q0"), [b"1"])]))
    assert await site.after(900) == []
    site.tell(CancelJobs([submitted.first]))
    assert await site.after(900) == []
    assert await site.after(999) == []
    assert await site.after(1) == [("over", "ops")]


async def test_an_incident_reminds_once_a_day() -> None:
    site = Site()
    await site.after(0)
    await site.after(DELAY_MS)
    for delay_ms in (REMINDER_MS - DELAY_MS, REMINDER_MS):
        assert await site.after(delay_ms - 1) == []
        assert ("reminder", "ops") in await site.after(1)
