"""Tests budgets on the bare state machine, and the calendar periods that the leader gives it."""

import random
from collections import Counter
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL, level_needed
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CorrectCost, KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.commands import OpenBudgetPeriod
from cluster.machine.stored.limits.rows import Budget, Limit
from cluster.machine.stored.limits.tables import budgets
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod
from cluster.machine.stored.nodes.commands import SetTimeBack
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.tasks.rows import Declaration, LimitScope
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.machine.stored.workers.commands import ReclaimAttempts
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.policy.budget_calendars import period_around
from quorate.wire.parsing.budgets import Period
from tests.machine_driver import reloaded, tell

HOUR_MS = 3_600_000


def ms_of(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    ("at", "period", "zone", "start", "hours"),
    [
        ("2027-03-28T12:00Z", "d", "Europe/Berlin", "2027-03-27T23:00Z", 23),
        ("2027-10-31T22:59Z", "d", "Europe/Berlin", "2027-10-30T22:00Z", 25),
        ("2027-10-31T01:30Z", "h", "Europe/Berlin", "2027-10-31T01:00Z", 1),
        ("2018-11-04T12:00Z", "d", "America/Sao_Paulo", "2018-11-04T03:00Z", 23),  # no midnight
        ("2027-01-01T00:10Z", "h", "Asia/Kathmandu", "2026-12-31T23:15Z", 1),
        ("2028-02-29T23:59Z", "month", "UTC", "2028-02-01T00:00Z", 29 * 24),
        ("2026-12-31T15:00Z", "month", "Asia/Tokyo", "2026-12-31T15:00Z", 31 * 24),
        ("2027-03-31T21:59Z", "month", "Europe/Berlin", "2027-02-28T23:00Z", 31 * 24 - 1),
    ],
)
def test_a_period_follows_the_local_calendar(
    at: str, period: Period, zone: str, start: str, hours: int
) -> None:
    assert period_around(ms_of(at), period, zone) == (ms_of(start), ms_of(start) + hours * HOUR_MS)


class Scene:
    """A state with one worker. The test takes the leader's part."""

    def __init__(self, start: str = "2027-01-05T12:00Z") -> None:
        self.state = State()
        tell(self.state, c.RaiseLevel(HIGHEST_LEVEL), now_ms=ms_of(start))
        self.tell(c.RegisterWorker(WorkerSpec("w", 999, ("*",), (), {})))

    def tell(self, *commands: Any) -> None:
        tell(self.state, *commands, after_ms=0)

    def open_periods(self) -> None:
        for calendar in sorted(self.state.tables.limits.budget_calendars):
            times = period_around(self.state.now_ms, *calendar)
            self.tell(OpenBudgetPeriod(BudgetPeriod(*calendar, *times)))

    def submit(self, value: str, cost: int = 5, name: str = "customer") -> int:
        job_id = self.state.next_job_id
        group = c.JobGroup(JobSpec("ask", "default", max_retries=99), [b"1"])
        self.tell(c.SubmitJobs([group]), KeyJobs([KeySet((JobKey(name, value, cost),))], [1]))
        return job_id

    def starts(self, job_id: int) -> bool:
        self.tell(c.AssignJobs(1, [job_id]))
        job = self.state.tables.jobs.get(job_id)
        return job is not None and job.state == lifecycle.RUNNING

    def spent(self) -> dict[str, int]:
        rows = self.state.tables.budget_spending.rows()
        return {row.value: sum(row.units.values()) for row in rows}


def deploy(budget: Budget) -> PutDeclaration:
    scope = LimitScope("shop", ("*",), (Limit("key", "customer", budgets=(budget,)),))
    return PutDeclaration(Declaration(":ask", b"[]", scopes=(scope,)))


class Ledger:
    """What each customer has spent in each local day or month, computed without the machine."""

    def __init__(self, scene: Scene, date_format: str) -> None:
        self._scene = scene
        self._date_format = date_format
        self.spent = Counter[tuple[str, str]]()
        self.accounts: dict[int, tuple[str, str]] = {}
        self.charges: dict[int, dict[int, int]] = {}  # by job and attempt; 0 has the estimate

    @property
    def period(self) -> str:
        now = datetime.fromtimestamp(self._scene.state.now_ms // 1000, UTC)
        return now.astimezone(ZoneInfo("Europe/Berlin")).strftime(self._date_format)

    def start(self, job_id: int, key: JobKey) -> None:
        self.accounts[job_id] = key.value, self.period
        self.charges[job_id] = {0: key.cost}
        self.spent[key.value, self.period] += key.cost

    def report(self, job_id: int, attempt: int, total: int) -> None:
        charges = self.charges[job_id]
        self.spent[self.accounts[job_id]] += total - charges.pop(0, 0) - charges.get(attempt, 0)
        charges[attempt] = total

    def current(self) -> dict[str, int]:
        return {value: units for (value, at), units in self.spent.items() if at == self.period}


@pytest.mark.parametrize("start", ["2027-03-27T12:00Z", "2027-10-30T12:00Z"])
@pytest.mark.parametrize(("period", "date_format"), [("d", "%F"), ("month", "%Y-%m")])
@pytest.mark.parametrize("seed", range(2))
def test_the_counts_equal_a_ledger(seed: int, period: Period, date_format: str, start: str) -> None:
    rng = random.Random(f"{seed} {period} {start}")
    scene = Scene(start)
    ledger = Ledger(scene, date_format)
    units = 40
    scene.tell(deploy(Budget(units, period, "Europe/Berlin")))
    periods = set()
    for _ in range(250):
        scene.open_periods()
        periods.add(ledger.period)
        scene.submit(rng.choice("abc"), rng.randint(2, 20))
        job = scene.state.tables.jobs[rng.choice(sorted(scene.state.tables.jobs))]
        (key,) = scene.state.tables.job_keys.of(job.id)
        if job.state == lifecycle.READY:
            is_new = job.id not in ledger.charges
            may_start = not is_new or ledger.spent[key.value, ledger.period] < units
            assert scene.starts(job.id) == may_start
            if is_new and may_start:
                ledger.start(job.id, key)
        for job_id, attempt in [*scene.state.tables.workers[1].running.items()]:
            if rng.random() < 0.3:
                total = rng.randint(0, 25)
                scene.tell(CorrectCost(1, job_id, attempt, "customer", total))
                ledger.report(job_id, attempt, total)
            if rng.random() < 0.2:
                failure = c.JobFailure(job_id, attempt, "Error", "", scene.state.now_ms)
                scene.tell(c.FailJobs(1, [failure]))
            elif rng.random() < 0.2:
                scene.tell(c.CompleteJobs(1, [job_id], [attempt], [b"1"]))
        if rng.random() < 0.05:
            scene.state = reloaded(scene.state)
        if rng.random() < 0.05:
            units = rng.randint(20, 80)
            scene.tell(deploy(Budget(units, period, "Europe/Berlin")))
        tell(scene.state, after_ms=rng.randrange(HOUR_MS))
        assert scene.spent() == ledger.current()
    assert len(periods) > 1


def test_no_job_starts_or_fails_before_the_leader_has_opened_the_period() -> None:
    scene = Scene()
    scene.tell(deploy(Budget(5, "h", fails=True)))
    scene.open_periods()
    assert scene.starts(scene.submit("a"))
    tell(scene.state, after_ms=HOUR_MS)
    job_id = scene.submit("a")
    assert not scene.starts(job_id)
    scene.open_periods()
    assert scene.starts(job_id)


def test_a_full_table_holds_new_values_back_and_forgets_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(budgets, "SPENDING_MAX", 2)
    monkeypatch.setattr(budgets, "SPENDING_SHARE", 1)
    monkeypatch.setattr("cluster.machine.state.State.tenant_names", lambda _: {"red"})
    scene = Scene()
    for name in ("customer", "red.customer"):
        scene.tell(c.SetLimit("key", name, budgets=(Budget(50, "h", fails=True),)))
    scene.open_periods()
    jobs = [scene.submit(value) for value in "abca"]
    assert [*map(scene.starts, jobs)] == [True, True, False, True]
    of_tenant = [scene.submit(value, name="red.customer") for value in "xy"]
    assert [*map(scene.starts, of_tenant)] == [True, False]
    scene.tell(DropTenant("red"))
    assert scene.spent() == {"a": 10, "b": 5}
    tell(scene.state, after_ms=HOUR_MS)
    scene.open_periods()
    assert scene.starts(jobs[2])


def test_a_period_that_a_wrong_clock_has_opened_ends_with_the_correction() -> None:
    scene = Scene()
    right_ms = scene.state.now_ms
    scene.tell(deploy(Budget(5, "d")))
    tell(scene.state, after_ms=1_000 * HOUR_MS)
    scene.open_periods()
    scene.tell(SetTimeBack(right_ms, 0))
    tell(scene.state, after_ms=1_000)
    assert not scene.state.tables.budget_periods


def test_budgets_need_level_18() -> None:
    assert level_needed(deploy(Budget(5, "d"))) == 18
    assert level_needed(c.SetLimit("key", "customer", unlimited=("budget",))) == 18


@pytest.mark.parametrize("units", [5, 100])
def test_a_reclaimed_first_attempt_is_neither_checked_nor_charged_again(units: int) -> None:
    scene = Scene()
    scene.tell(deploy(Budget(units, "d", "UTC")))
    scene.open_periods()
    job_id = scene.submit("ann")
    assert scene.starts(job_id)
    scene.tell(c.RemoveWorker(1, True))
    scene.tell(c.RegisterWorker(WorkerSpec("w", 999, ("*",), ("ask",), {})))
    scene.tell(ReclaimAttempts(2, 1, [(job_id, 1)]))
    assert scene.state.tables.jobs[job_id].state == lifecycle.RUNNING
    assert scene.spent() == {"ann": 5}
