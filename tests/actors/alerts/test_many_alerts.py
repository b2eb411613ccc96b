"""Tests that many alerts share their measurements, and that open incidents are capped per alert."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from cluster.actors.alerts.conditions_and_transitions import MetricReading
from cluster.actors.alerts.evaluator import (
    GLOBAL_WILDCARD_CUTOFF,
    TENANT_INCIDENTS_MAX,
    AlertEvaluator,
)
from cluster.actors.alerts.watched_values import AlertMeasurements
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.clock import SystemClock
from cluster.machine.commands import Command, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import SetAlert
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.alerts.tables import OPEN_MAX
from cluster.machine.stored.jobs.rows import JobGroup, JobSpec
from cluster.projections.outcome_counts_for_alerts import OutcomeTracker
from tests.machine_driver import apply_batch


class Site:
    """A leader's state that applies proposed commands immediately."""

    def __init__(self, queues: int, tenants: int) -> None:
        self.state = State()
        self.state.level = self.feature_level = HIGHEST_LEVEL
        names = [f"t{number % tenants}.q{number}" for number in range(queues)]
        self.tell(*(SubmitJobs([JobGroup(JobSpec("work", name), [b"1"])]) for name in names))

    def tell(self, *commands: Command) -> None:
        apply_batch(self.state, *commands, now_ms=self.state.now_ms + 1, check=False)

    async def propose_all(self, commands: Sequence[Command]) -> None:
        self.tell(*commands)

    def watch(self) -> AlertEvaluator:
        ended = OutcomeTracker(lambda: self.state)
        site: Any = self
        return AlertEvaluator(site, site, SystemClock(), ReadyQueues(), ended)


async def test_a_queue_is_measured_once_for_all_alerts(monkeypatch: pytest.MonkeyPatch) -> None:
    site, seen = Site(queues=500, tenants=50), SimpleNamespace(readings=0)
    site.tell(
        *(SetAlert(f"a{n}", Alert(f"a{n}", "waiting", 2, "queue", "*")) for n in range(50)),
        *(SetAlert(f"t{n}", Alert(f"t{n}", "waiting", 2, "queue", f"t{n}.*")) for n in range(50)),
    )
    read = AlertMeasurements.read

    def counted(measures: AlertMeasurements, alert: Alert, subject: str) -> MetricReading | None:
        seen.readings += 1
        return read(measures, alert, subject)

    monkeypatch.setattr(AlertMeasurements, "read", counted)
    await site.watch().evaluate()
    assert seen.readings == 500
    assert not site.state.tables.incidents.open


async def test_wildcard_alerts_leave_room_for_the_incidents_of_other_alerts() -> None:
    site = Site(queues=OPEN_MAX, tenants=2)
    site.tell(
        SetAlert("t1.all", Alert("t1.all", "waiting", 1, "queue", "t1.*")),
        SetAlert("all", Alert("all", "waiting", 1, "queue", "*")),
        SetAlert("one", Alert("one", "waiting", 1, "queue", "t1.q1")),
    )
    watch = site.watch()
    for _ in range(2):
        await watch.evaluate()
        names = [name for name, _ in site.state.tables.incidents.open]
        assert names.count("t1.all") == TENANT_INCIDENTS_MAX
        assert names.count("all") == GLOBAL_WILDCARD_CUTOFF
        assert names.count("one") == 1
