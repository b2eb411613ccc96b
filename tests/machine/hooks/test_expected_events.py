"""How long an event outlasts its ttl for the workflows that were running when it was sent."""

import pytest
from event_cluster import DAY_MS, Cluster

from cluster.machine.base.command_results import EventDelivered, Rejected
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.commands import RaiseLevel
from cluster.machine.reducers.workflows.expected_events import FAILED_RUN_MS, RECHECK_MS
from cluster.machine.stored.hooks import tables as hooks_tables
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import CancelWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Wait, Workflow


class Shop(Cluster):
    def __init__(self, level: int = LEVEL_18) -> None:
        super().__init__(level)

    def submit(self, event: str = "paid", *, takes: bool = False, limit_ms: int = 0) -> int:
        """Submit a run that waits for the event `approved`, and then for `event`."""
        spec = JobSpec("wait", "default")
        first = StepPlan("first", spec, (b"",), wait=Wait("approved", limit_ms))
        second = StepPlan("second", spec, (b"",), after=(Edge(0),), wait=Wait(event, takes=takes))
        run_id = self.state.next_job_id
        self.tell(SubmitWorkflow("checkout", (first, second)))
        return run_id

    def publish(self, name: str = "paid") -> object:
        return self.tell(PublishEvent(name, b"1", DAY_MS, outlasts_ttl=True))[0]

    def run(self, run_id: int) -> Workflow:
        return self.state.tables.workflows.by_id[run_id]

    def keeps_after(self, after_ms: int, name: str = "paid") -> bool:
        self.tell(after_ms=after_ms + 60_000)
        self.restart()
        return name in self.state.tables.events.by_name


@pytest.mark.parametrize("takes", [False, True])
def test_only_a_run_from_before_the_event_gets_it_after_its_ttl(takes: bool) -> None:
    shop = Shop()
    older = shop.submit(takes=takes)
    shop.publish()
    newer = shop.submit(takes=takes)
    assert shop.keeps_after(30 * DAY_MS)
    shop.publish("approved")
    assert shop.run(older).state == lifecycle.COMPLETED
    assert shop.run(newer).state == lifecycle.RUNNING
    assert not shop.keeps_after(RECHECK_MS)


def test_a_run_from_before_the_upgrade_gets_the_event() -> None:
    shop = Shop(LEVEL_17)
    run_id = shop.submit()
    shop.tell(RaiseLevel(LEVEL_18))
    shop.publish()
    assert shop.keeps_after(2 * DAY_MS)
    shop.publish("approved")
    assert shop.run(run_id).state == lifecycle.COMPLETED


@pytest.mark.parametrize(
    ("awaited", "sent", "is_kept"),
    [
        ("paid:7", "paid:8", False),
        ("red.paid", "blue.paid", False),
        ("paid:7{{ quorate.run_date }}:eu", "paid:72030-01-02:eu", True),
        ("paid:{{ quorate.run_date }}", "paid:7", False),
        ("{{ quorate.run_date }}", "red.2030-01-02", False),
    ],
)
def test_only_an_expected_name_is_kept(awaited: str, sent: str, is_kept: bool) -> None:
    shop = Shop()
    shop.submit(awaited)
    shop.publish(sent)
    assert shop.keeps_after(DAY_MS, sent) == is_kept


def test_a_failed_run_keeps_its_event_for_a_limited_time() -> None:
    shop = Shop()
    run_id = shop.submit(limit_ms=1_000)
    shop.publish()
    shop.tell(after_ms=2_000)
    assert shop.run(run_id).state == lifecycle.FAILED
    assert shop.keeps_after(FAILED_RUN_MS - DAY_MS)
    assert not shop.keeps_after(DAY_MS)


def test_the_sender_is_refused_until_the_run_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hooks_tables, "BYTES_MAX", 1)
    monkeypatch.setattr(hooks_tables, "BYTES_SHARE", 1)
    shop = Shop()
    run_id = shop.submit()
    shop.publish()
    assert shop.keeps_after(2 * DAY_MS)
    assert shop.publish("other") is Rejected.FULL
    shop.tell(CancelWorkflow(run_id, "not needed"))
    assert not shop.keeps_after(RECHECK_MS)
    assert isinstance(shop.publish("other"), EventDelivered)
