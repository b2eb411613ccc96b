"""Tests that an event reaches every function that is entitled to it, or its sender is refused."""

import random
from typing import Any

import pytest
from event_cluster import DAY_MS, Cluster
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine.base.command_results import EventAlreadyDelivered, EventDelivered, Rejected
from cluster.machine.feature_level_support import LEVEL_11, LEVEL_12
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.hooks import tables as hooks_tables
from cluster.machine.stored.hooks.commands import PublishEvent, SendEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.tenants.commands import DropTenant


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Room for about 40 events of 1,000 bytes, 20 of one name, and a share of 8."""
    monkeypatch.setattr(retention, "BYTES_MAX", 50_000)
    monkeypatch.setattr(retention, "NAME_BYTES_MAX", 25_000)
    monkeypatch.setattr(retention, "BYTES_SHARE", 10_000)


def test_a_function_gets_more_than_a_thousand_events_of_one_name(cluster: Cluster) -> None:
    job = cluster.function()
    cluster.tell(*(SendEvent("mail", b"%d" % n, DAY_MS) for n in range(1_100)))
    cluster.restart()
    assert cluster.drain(job, "mail") == [*range(1_100)]


def test_a_short_ttl_does_not_expire_earlier_events(cluster: Cluster) -> None:
    job = cluster.function()
    cluster.send("chat", 1, 7 * DAY_MS)
    cluster.send("chat", 2, 1_000)
    cluster.tell(after_ms=5_000)
    assert cluster.drain(job, "chat") == [1, 2]


def test_an_event_outlasts_its_ttl_while_an_older_job_lives(cluster: Cluster) -> None:
    older = cluster.function()
    cluster.send("paid", 7, 2_000)
    younger = cluster.function()
    for _ in range(14):
        cluster.tell(after_ms=DAY_MS)
        cluster.restart()
    assert (cluster.ask(older, "paid"), cluster.ask(younger, "paid")) == (7, None)
    cluster.tell(c.CompleteJobs(1, [older], [1]))
    cluster.tell(after_ms=DAY_MS + 1_000)
    assert not cluster.state.tables[Backlogs].by_name


def test_a_job_that_has_not_started_is_entitled_too(cluster: Cluster) -> None:
    cluster.tell(c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"] * 100)]))
    cluster.send("paid", 7, 1_000)
    cluster.tell(after_ms=DAY_MS)
    cluster.tell(c.AssignJobs(1, [50]))
    assert cluster.ask(50, "paid") == 7


@pytest.mark.usefixtures("small")
def test_a_flood_of_one_tenant_takes_nothing_from_another(cluster: Cluster) -> None:
    blue, red = cluster.function("blue.q"), cluster.function("red.q")
    cluster.send("blue.paid", 1, 1_000)
    cluster.tell(after_ms=5_000)
    assert cluster.ask(red, "red.noise:0") is None
    answers = [cluster.send(f"red.noise:{n % 5}", n, size=1_000) for n in range(100)]
    assert answers[-1] is Rejected.BACKLOGS_FULL
    for number in range(2, 9):
        assert isinstance(cluster.send("blue.paid", number, size=1_000), EventDelivered)
    assert cluster.drain(blue, "blue.paid") == [*range(1, 9)]


def test_each_tenant_has_a_share_of_the_last_events(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks_tables, "EVENTS_MAX", 5)
    monkeypatch.setattr(hooks_tables, "EVENTS_SHARE", 2)
    for prefix, accepted in (("red.", 5), ("blue.", 2), ("made.", 2), ("up.", 0), ("", 0)):
        answers = [cluster.send(f"{prefix}e{n}") for n in range(6)]
        assert answers[accepted:] == [Rejected.FULL] * (6 - accepted)
        assert Rejected.FULL not in answers[:accepted]
    assert isinstance(cluster.send("red.e0"), EventDelivered), "it replaces an event"
    cluster.tell(DropTenant("red"))
    assert b"red." not in dump(cluster.state)


@pytest.mark.usefixtures("small")
def test_the_sender_is_refused_while_a_reader_is_behind(cluster: Cluster) -> None:
    job = cluster.function()
    cluster.send("mail", 0, 1_000)
    assert cluster.ask(job, "mail") == 0
    answers = [cluster.send("mail", n, 1_000, size=1_000) for n in range(1, 30)]
    accepted = answers.index(Rejected.BACKLOG_FULL)
    cluster.tell(after_ms=30 * DAY_MS)
    cluster.restart()
    assert cluster.send("mail", size=1_000) is Rejected.BACKLOG_FULL, "the ttl does not matter"
    assert cluster.drain(job, "mail") == [*range(1, accepted + 1)]
    assert isinstance(cluster.send("mail", 99, size=1_000), EventDelivered)
    assert cluster.drain(job, "mail") == [99]


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("names", [1, 10, 1_000])
def test_a_sleeping_function_does_not_block_events_that_nobody_asks_for(
    cluster: Cluster, names: int
) -> None:
    job = cluster.function()
    cluster.send("paid:1", 1, 1_000)
    cluster.send("paid:1", 2, 1_000)
    for number in range(300):
        ttl_ms = DAY_MS if names < 1_000 else 10_000
        assert isinstance(cluster.send(f"click:{number % names}", 0, ttl_ms, 1_000), EventDelivered)
        cluster.tell(after_ms=1_000)
    assert cluster.state.tables[Backlogs].usage.total <= retention.BYTES_MAX
    assert cluster.drain(job, "paid:1") == [1, 2]


@pytest.mark.usefixtures("small")
def test_a_sleeping_function_does_not_block_events_that_others_receive(cluster: Cluster) -> None:
    cluster.function()
    reader = cluster.function()
    for number in range(200):
        assert isinstance(cluster.send(f"chat:{number % 7}", number, size=1_000), EventDelivered)
        assert cluster.ask(reader, f"chat:{number % 7}") == number


@pytest.mark.usefixtures("small")
def test_a_dead_letter_blocks_no_sender(cluster: Cluster) -> None:
    job = cluster.function()
    cluster.send("mail")
    cluster.ask(job, "mail")
    cluster.tell(c.FailJobs(1, [c.JobFailure(job, 1, "E", "", 0)]))
    assert all(isinstance(cluster.send("mail", size=1_000), EventDelivered) for _ in range(50))


@pytest.mark.usefixtures("small")
def test_a_function_gets_events_lost_until_it_is_retried(cluster: Cluster) -> None:
    job = cluster.function()
    for number in range(50):
        assert isinstance(cluster.send("tick", number, size=1_000), EventDelivered)
    later = cluster.function()
    assert [cluster.ask(job, "tick") for _ in range(2)] == [Rejected.EVENTS_LOST] * 2
    assert cluster.ask(later, "tick") is None
    cluster.tell(c.FailJobs(1, [c.JobFailure(job, 1, "E", "", 0)]))
    cluster.restart()
    cluster.tell(c.RetryJobs([job]), c.AssignJobs(1, [job]))
    assert cluster.drain(job, "tick") == [*range(30, 50)]


def test_a_repeated_event_takes_effect_once_also_after_a_restart(cluster: Cluster) -> None:
    job = cluster.function()
    event = PublishEvent("paid", b"100", DAY_MS, "key", 1, 60_000, [7])
    first, second = cluster.tell(event, event)
    cluster.restart()
    third, other = cluster.tell(event, PublishEvent("paid", b"5", DAY_MS, "key", 2, 60_000))
    assert second == third == EventAlreadyDelivered(first.count, first.expires_ms, [7])
    assert other is Rejected.KEY_MISMATCH
    assert cluster.drain(job, "paid") == [100]
    cluster.tell(after_ms=62_000)
    assert not cluster.state.tables.requests


def test_events_from_before_the_upgrade_are_kept() -> None:
    cluster = Cluster(LEVEL_11)
    job = cluster.function()
    cluster.tell(*(SendEvent("mail", b"%d" % n, 5_000) for n in range(3)))
    assert cluster.ask(job, "mail") == 0
    cluster.tell(c.RaiseLevel(LEVEL_12))
    cluster.tell(after_ms=DAY_MS)
    cluster.restart()
    assert cluster.drain(job, "mail") == [1, 2]


def test_a_large_backlog_is_stored_in_parts(cluster: Cluster) -> None:
    job = cluster.function()
    for number in range(100):
        cluster.send("mail", number, size=65_000)
    assert len([*cluster.state.tables[Backlogs].records()]) > 1
    cluster.restart()
    assert cluster.drain(job, "mail") == [*range(100)]


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("seed", range(4))
def test_a_restarted_replica_decides_the_same_and_no_gap_is_silent(seed: int) -> None:
    rng, steady, restarted = random.Random(seed), Cluster(), Cluster()
    owed: dict[int, dict[str, list[int]]] = {}  # by job and name, the accepted events
    overdue_at: dict[int, int] = {}

    def both(verb: str, *arguments: Any, **options: Any) -> Any:
        first, second = (getattr(c, verb)(*arguments, **options) for c in (steady, restarted))
        assert first == second
        return first

    for number in range(1, 700):
        name, roll = (
            f"{rng.choice(('red.', ''))}{rng.choice('ab')}:{rng.randrange(3)}",
            rng.random(),
        )
        if roll < 0.02 or not owed:
            owed[both("function")] = {}
        elif roll < 0.035:
            both("tell", c.CompleteJobs(1, [job := rng.choice([*owed])], [1]))
            del owed[job]
        elif roll < 0.1:
            both("tell", after_ms=rng.choice((900, 7_000, 100_000)))
            restarted.restart()
        elif roll < 0.4:
            job = rng.choice([*owed])
            event, waiting = both("ask", job, name), owed[job].setdefault(name, [])
            while waiting and event is not Rejected.EVENTS_LOST:
                if (expected := waiting.pop(0)) == event:
                    break
                assert overdue_at[expected] <= steady.state.now_ms, "skipped during its ttl"
        else:
            answer = both("send", name, number, rng.choice((1_000, 10 * DAY_MS)), 2_000)
            if isinstance(answer, EventDelivered):
                overdue_at[number] = answer.expires_ms
                for names in owed.values():
                    names.setdefault(name, []).append(number)
    assert dump(steady.state) == dump(restarted.state)
