"""Tests which steps a durable function keeps when it is retried, and what is left when it ends."""

import pytest
from function_cluster import Cluster
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.stored.durable.commands import Await, Leave, Renew, Save
from cluster.machine.stored.durable.rows import COMPLETED, FAILED, RECEIVED, TRIED, Record, Wait
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import ChangeJob


def send(name: str) -> SendEvent:
    return SendEvent(name, b"1", 60_000)


@pytest.fixture
def cluster() -> Cluster:
    """A dead function: it saved a plan, received an event, and one of two parallel steps failed."""
    cluster = Cluster()
    cluster.say(Save, Record(b'"plan"', TRIED))
    cluster.say(Save, Record(b'"plan"', COMPLETED, b"7"))
    cluster.say(Await, Wait(1, b'"paid"', 0, ("paid",), 2))
    cluster.tell(send("paid"))
    cluster.say(Save, Record(b'"book"', FAILED, b'"E"', 3))
    cluster.say(Save, Record(b'"mail"', COMPLETED, b"1", 3))
    cluster.say(Save, Record(b'"end"', COMPLETED, b"1", 5))
    cluster.say(Await, Wait(2, b'"more"', 0, ("more",), 6))
    cluster.fail()
    assert (cluster.row.waits, cluster.row.records[2].kind) == ((), RECEIVED)
    return cluster


def test_a_retry_drops_failed_steps_and_keeps_the_others(cluster: Cluster) -> None:
    cluster.tell(c.RetryJobs([1]))
    assert cluster.names == [(b'"plan"', 0), (b'"paid"', 1), (b'"mail"', 2), (b'"end"', 3)]
    assert (cluster.row.restarts, cluster.row.event_positions) == (1, {"paid": 1})
    assert snapshot.load([dump(cluster.state)]).tables.functions.by_job[1] == cluster.row


def test_a_retry_from_a_step_keeps_the_steps_before_it(cluster: Cluster) -> None:
    cluster.tell(c.RetryJobs([1], changes=c.JobChanges(b"2"), keeps=5))
    assert cluster.names == [(b'"plan"', 0), (b'"paid"', 1), (b'"book"', 2), (b'"mail"', 2)]
    assert cluster.row.records[2].kind == FAILED, "the function went on from there"


def test_a_repeated_wait_receives_the_same_event_again(cluster: Cluster) -> None:
    cluster.tell(c.RetryJobs([1], keeps=2), c.AssignJobs(1, [1]))
    assert cluster.names == [(b'"plan"', 0)]
    cluster.tell(send("paid"))
    cluster.say(Await, Wait(1, b'"paid"', 0, ("paid",), 1))
    assert cluster.names == [(b'"plan"', 0), (b'"paid"', 1)]
    assert cluster.row.event_positions == {"paid": 1}, "the first one, not the latest"


def test_events_received_before_a_renewal_are_not_delivered_again() -> None:
    cluster = Cluster()
    cluster.tell(send("paid"))
    cluster.say(Await, Wait(1, b'"paid"', 0, ("paid",)))
    cluster.say(Renew, b"2")
    cluster.tell(c.AssignJobs(1, [1]))
    cluster.fail()
    cluster.tell(c.RetryJobs([1]), c.AssignJobs(1, [1]))
    cluster.say(Await, Wait(1, b'"paid"', 0, ("paid",)))
    assert cluster.row.records == ()


def test_a_retry_with_a_new_payload_drops_all_steps(cluster: Cluster) -> None:
    cluster.tell(c.RetryJobs([1], changes=c.JobChanges(b"2")))
    assert (cluster.names, cluster.row.restarts) == ([], 1)


def test_a_new_payload_wakes_a_function_that_waits() -> None:
    cluster = Cluster()
    cluster.say(Save, Record(b'"plan"', COMPLETED))
    cluster.say(Await, Wait(1, b'"paid"', 0, ("paid",), 1))
    cluster.say(Leave, 0, 1_000_000)
    assert cluster.state.tables.jobs[1].state == lifecycle.RETRYING
    assert (cluster.row.times_away, cluster.row.left_ms) == (1, cluster.state.now_ms)
    cluster.tell(ChangeJob(1, c.JobChanges(b"2")))
    cluster.tell(after_ms=1_000)
    assert cluster.state.tables.jobs[1].state == lifecycle.READY
    assert (cluster.names, cluster.row.waits) == ([], ())


@pytest.mark.parametrize("end", ["completed", "cancelled", "failed"])
def test_the_steps_of_an_ended_function_are_reported_once(end: str) -> None:
    cluster = Cluster()
    cluster.say(Save, Record(b'"plan"', COMPLETED))
    if end == "failed":
        cluster.fail()
        assert cluster.names == [(b'"plan"', 0)], "dead letters keep it"
        effects = cluster.tell(c.PurgeDead([1]))
    elif end == "cancelled":
        effects = cluster.tell(c.CancelJobs([1]))
    else:
        effects = cluster.tell(c.CompleteJobs(1, [1], [1]))
    told = [(job.id, row.records[0].name) for job, row in effects.functions_ended]
    assert told == ([] if end == "failed" else [(1, b'"plan"')])
    assert not cluster.state.tables.functions.by_job
