"""Tests that events which rules have handled make room, and that no other event does."""

import pytest
from event_cluster import DAY_MS, Cluster

from cluster.machine import commands as c
from cluster.machine.base.command_results import DONE, EventDelivered, Rejected
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.stored.hooks import tables as hooks_tables
from cluster.machine.stored.hooks.commands import MakeRoomForEvent, PublishEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Wait

BODY = b"7".ljust(1_000)
WORKFLOW = SubmitWorkflow(
    "order",
    (
        StepPlan("bill", JobSpec("work"), (b"1",)),
        StepPlan("paid", JobSpec(""), (b"",), after=(Edge(0),), wait=Wait("payment:0")),
    ),
)


@pytest.fixture(autouse=True, params=["names", "bytes", "backlogs"])
def room_for_twenty(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    limits = {
        "names": (hooks_tables, "EVENTS_MAX", 20),
        "bytes": (hooks_tables, "BYTES_MAX", 20_000),
        "backlogs": (retention, "BYTES_MAX", 25_000),
    }
    monkeypatch.setattr(*limits[request.param])
    monkeypatch.setattr(hooks_tables, "EVENTS_SHARE", 3)
    monkeypatch.setattr(hooks_tables, "BYTES_SHARE", 3_000)
    monkeypatch.setattr(retention, "BYTES_SHARE", 4_000)


def handle(cluster: Cluster, topic: str, numbers: range) -> int:
    """Send events that start jobs, as the API does. Return how many were accepted."""
    for count, number in enumerate(numbers):
        name = f"{topic}:{number}"
        if cluster.tell(MakeRoomForEvent(name, len(BODY))) != [DONE]:
            return count
        cluster.tell(PublishEvent(name, BODY, DAY_MS, job_ids=[1]), after_ms=1_000)
    return len(numbers)


def test_handled_events_are_never_refused_and_leave_no_timers() -> None:
    cluster = Cluster(LEVEL_13)
    cluster.send("payment:unmatched", size=1_000)
    assert handle(cluster, "payment", range(50)) == 50
    cluster.restart()
    assert handle(cluster, "payment", range(50, 100)) == 50
    assert isinstance(cluster.send("other", size=1_000), EventDelivered)
    events = cluster.state.tables.events
    assert {*events.by_name} == {"other", *(f"payment:{n}" for n in ("unmatched", *range(82, 100)))}
    assert events.usage_per_mille() <= 100
    assert cluster.state.timers.key_buckets <= 20
    cluster.tell(after_ms=2 * DAY_MS)
    assert (len(events), len(events.handled)) == (0, 0)


def test_handled_events_stay_at_the_earlier_level() -> None:
    assert handle(Cluster(LEVEL_12), "payment", range(30)) == 20


def test_a_wait_protects_the_earlier_and_later_events_of_its_topic() -> None:
    cluster = Cluster(LEVEL_13)
    job = cluster.function()
    handle(cluster, "payment", range(10))
    assert cluster.ask(job, "payment:99") is None
    assert handle(cluster, "payment", range(10, 30)) == 10
    assert cluster.ask(job, "payment:0") == 7


@pytest.mark.parametrize("level", [LEVEL_12, LEVEL_13])
def test_a_workflow_protects_the_topic_of_a_later_step(level: int) -> None:
    cluster = Cluster(level)
    cluster.tell(WORKFLOW, c.RaiseLevel(LEVEL_13))
    cluster.restart()
    assert handle(cluster, "payment", range(30)) == 20


def test_a_function_learns_that_it_may_have_missed_an_event() -> None:
    cluster = Cluster(LEVEL_13)
    older = cluster.function()
    handle(cluster, "payment", range(30))
    newer = cluster.function()
    cluster.restart()
    assert cluster.ask(older, "payment:29") == 7
    assert cluster.ask(older, "payment:0") is Rejected.EVENTS_LOST
    assert cluster.ask(newer, "payment:0") is None


def test_a_tenant_keeps_its_share_and_gives_up_the_rest() -> None:
    cluster = Cluster(LEVEL_13)
    handle(cluster, "red.payment", range(20))
    for number in range(30):
        cluster.send(f"blue.mail:{number}", size=1_000)
    owners = [name.partition(".")[0] for name in cluster.state.tables.events.by_name]
    assert (owners.count("red"), owners.count("blue")) == (3, 17)
