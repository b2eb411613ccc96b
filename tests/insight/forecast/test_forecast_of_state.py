"""Tests forecasts made from a state: each reason why jobs wait, and when queues and runs end."""

from typing import Any

import msgspec
import pytest

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS, JobTotals, histogram_of
from cluster.insight.forecast import results_and_slot_search as telling
from cluster.insight.forecast.arrival_prediction import STEPS_PER_HOUR
from cluster.insight.forecast.forked_forecast_runner import ForecastParameters, compute_forecast
from cluster.insight.forecast.historical_job_statistics import RunStatistics
from cluster.insight.forecast.key_and_lock_grouping import KEYS_MAX
from cluster.insight.forecast.results_and_slot_search import ForecastResult
from cluster.insight.forecast.worker_pools import RequestedSize
from cluster.machine.base.schedule_timing_types import Window
from cluster.machine.commands import (
    FireSchedule,
    JobGroup,
    PutSchedule,
    RegisterWorker,
    SubmitJobs,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs, SubmitLinked
from cluster.machine.stored.jobs.rows import Dependency, JobKey, JobSpec, KeySet, LinkedGroup
from cluster.machine.stored.limits.commands import OpenBudgetPeriod, SetBreaker, SetLimit
from cluster.machine.stored.limits.rows import Budget, Limit
from cluster.machine.stored.limits.tables.budgets import Account, BudgetPeriod
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.tasks.rows import Declaration, LimitScope
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from tests.insight.forecast.forecast_rig import NOW_MS, PAST, RUN_MS, jobs, state_of, stored, tell


def told(state: State, **more: Any) -> ForecastResult:
    return compute_forecast(state, PAST, NOW_MS, ForecastParameters(12 * HOUR_MS, **more))


def test_every_queue_ends_when_its_limits_and_slots_let_it() -> None:
    state = state_of(
        SetLimit("queue", "api", concurrency=2), SetControl("queue", "shut", paused=True),
        jobs("mail", 3_600), jobs("api", 240, 1), jobs("shut", 5),
        jobs("etl", 7, run_at_ms=NOW_MS + 6 * HOUR_MS),
    )  # fmt: skip
    whole = told(state)
    found = {each.queue: each for each in whole.queues}
    assert found["mail"].empty_ms == pytest.approx(NOW_MS + 3.2 * HOUR_MS, abs=0.2 * HOUR_MS)
    assert found["api"].empty_ms == pytest.approx(NOW_MS + 2 * HOUR_MS, abs=0.1 * HOUR_MS)
    assert (found["shut"].empty_ms, found["shut"].held_by) == (None, "queue_paused")
    assert (whole.waiting[0], whole.waiting[-1]) == (3_852 - 20, 5)  # 20 begin at once
    fewer = told(state, wanted=(RequestedSize("", 1),), without=frozenset([("queue", "api")]))
    (mail,) = (each for each in fewer.queues if each.queue == "mail")
    assert mail.empty_ms == pytest.approx(NOW_MS + 6 * HOUR_MS, abs=0.2 * HOUR_MS)


def test_jobs_that_are_due_in_a_moment_do_not_wait_now() -> None:
    soon = {"run_at_ms": NOW_MS + 10_000}
    state = state_of(jobs("shut", 3), jobs("shut", 1, **soon), jobs("shut", 1_000, **soon))
    tell(state, SetControl("queue", "shut", paused=True))
    (queue,) = told(state).queues
    assert (queue.waiting, queue.most) == (3, 1_004)


def test_runs_of_a_schedule_that_have_not_fired_do_not_wait_now() -> None:
    tick = PutSchedule("tick", JobSpec("send", "mail"), b"1", "", 3_000, NOW_MS + 3_000)
    state = state_of(tick, SubmitJobs([JobGroup(JobSpec("misspelt", "mail"), [b"1"])]))
    (queue,) = told(state).queues
    assert queue.waiting == 1


def test_a_workflow_that_is_being_undone_is_not_said_to_end_now() -> None:
    state = state_of(SubmitWorkflow("order", (StepPlan("pay", JobSpec("send", "etl"), (b"1",)),)))
    (flow,) = state.tables.workflows.by_id.values()
    flow.undoes = True
    (run,) = told(state).runs
    assert (run.end_ms, run.waits_for) == (None, "it is being undone")


def test_a_late_run_reports_how_many_more_slots_it_needs() -> None:
    one, spec = (b"1",), JobSpec("send", "etl", 1)
    steps = (
        StepPlan("all", spec, one, items=b"[1,2,3]"),
        StepPlan("last", spec, one, (), (Edge(0),)),
    )
    night = PutSchedule(
        "night", JobSpec("send", "night"), b"1", "", DAY_MS, NOW_MS + HOUR_MS,
        total_timeout_ms=HOUR_MS,
    )  # fmt: skip
    found = told(state_of(SubmitWorkflow("import", steps), jobs("mail", 4_800), night))
    flow, run = sorted(found.runs, key=lambda each: each.what, reverse=True)
    assert flow.end_ms == pytest.approx(NOW_MS + 2 * RUN_MS, abs=RUN_MS)
    assert run.in_time is False
    assert run.end_ms == pytest.approx(NOW_MS + 4 * HOUR_MS, abs=0.2 * HOUR_MS)
    assert run.more_slots == pytest.approx(20, abs=3)


def test_workflows_of_one_name_are_reported_together_with_the_last_end() -> None:
    steps = (StepPlan("one", JobSpec("send", "etl"), (b"1",)),)
    late = SubmitWorkflow("late", steps, timeout_ms=HOUR_MS)
    found = told(state_of(*[SubmitWorkflow("order", steps)] * 240, *[late] * 60))
    told_of = {each.name: each for each in found.runs}
    assert {name: each.workflows for name, each in told_of.items()} == {"order": 240, "late": 60}
    assert told_of["order"].end_ms == pytest.approx(NOW_MS + 12 * RUN_MS, abs=2 * RUN_MS)
    assert told_of["late"].end_ms == pytest.approx(NOW_MS + 15 * RUN_MS, abs=2 * RUN_MS)
    assert told_of["late"].in_time


def test_steps_of_a_daily_workflow_are_not_expected_twice() -> None:
    """The history also shows 600 jobs arriving at about this time on each of the last two days."""
    hours = [stored(NOW_MS - 49 * HOUR_MS, 1)]
    waited_ms = HOUR_MS - 10 * RUN_MS
    hours += [stored(NOW_MS - day * DAY_MS + HOUR_MS, 600, "etl", waited_ms) for day in (1, 2)]
    one, spec = (b"1",), JobSpec("send", "etl")
    few, many = (msgspec.json.encode([*range(count)]) for count in (300, 600))
    steps = (
        StepPlan("few", spec, one, items=few),
        StepPlan("many", spec, one, (), (Edge(0),), items=many),
    )
    state = state_of(SubmitWorkflow("import", steps))
    found = compute_forecast(
        state, PAST._replace(hours=hours), NOW_MS, ForecastParameters(12 * HOUR_MS)
    )
    (flow,) = found.runs
    assert flow.end_ms == pytest.approx(NOW_MS + 45 * RUN_MS, abs=5 * RUN_MS)


def test_only_arrivals_that_recur_daily_are_expected() -> None:
    days = [stored(NOW_MS - 49 * HOUR_MS, 6)]
    for day, once in ((1, 500), (2, 0)):
        days.append(stored(NOW_MS + (2 - 24 * day) * HOUR_MS, 120))
        days += [stored(NOW_MS + (4 - 24 * day) * HOUR_MS, once)] if once else []
    usual = RunStatistics(days, [], NOW_MS)
    arrivals, lane = usual.arrivals, ("mail", "send")
    expected = [arrivals.expected(lane, arrivals.now + step) for step in range(6 * STEPS_PER_HOUR)]
    assert arrivals.has_full_day
    assert sum(expected) == pytest.approx(120)
    assert expected[2 * STEPS_PER_HOUR : 3 * STEPS_PER_HOUR] == [20] * STEPS_PER_HOUR
    assert usual.recent_statistics("mail", "send").runs_ms[0] == pytest.approx(RUN_MS, rel=0.01)
    assert not RunStatistics([], [], NOW_MS).arrivals.has_full_day


def test_a_burst_comes_at_its_time_and_only_once() -> None:
    lane, days = ("mail", "send"), [stored(NOW_MS - 49 * HOUR_MS, 1)]
    for day in (1, 2):  # 200 jobs arrived two hours after this time of day and took two hours
        for hour in (2, 3):
            waited_ms = (hour - 2) * HOUR_MS + 1
            days.append(stored(NOW_MS + (hour - 24 * day) * HOUR_MS + 1, 100, "mail", waited_ms))
    before = RunStatistics(days, [], NOW_MS).arrivals
    burst = before.now + 2 * STEPS_PER_HOUR
    assert (before.expected(lane, burst), before.is_burst(lane, burst)) == (200, True)
    assert before.early_burst(lane) == 0
    # Today they came half an hour earlier.
    amid = RunStatistics(days, [], NOW_MS + 2 * HOUR_MS - HOUR_MS // 4).arrivals
    amid.add(lane, {burst - STEPS_PER_HOUR // 2: 200})
    assert amid.early_burst(lane) == pytest.approx(200, abs=10)


def test_a_task_that_never_ran_matters_only_to_what_ends_after_its_start() -> None:
    worker = RegisterWorker(WorkerSpec("n", 1, ("mail",), ("new",)))
    later = JobGroup(JobSpec("new", "mail"), [b"1"], run_at_ms=NOW_MS + 8 * HOUR_MS)
    (mail,) = told(state_of(worker, jobs("mail", 3_600), SubmitJobs([later]))).queues
    assert mail.unknown == []
    now = JobGroup(JobSpec("new", "mail"), [b"1"])
    (mail,) = told(state_of(worker, jobs("mail", 3_600), SubmitJobs([now]))).queues
    assert "the run time of new is not known yet" in mail.unknown[0]
    for cannot_start in ([], [worker, SetControl("task", "new", paused=True)]):
        (mail,) = told(state_of(*cannot_start, jobs("mail", 3_600), SubmitJobs([now]))).queues
        assert mail.unknown == []


@pytest.mark.parametrize(
    ("ran", "long", "said"),
    [
        (25, 0, ["the estimate is based on only 25 runs of send"]),
        (200, 0, []),
        (200, 10, ["the estimate is based on only 200 runs of send"]),
        (20_000, 1_000, []),
    ],
)
def test_an_estimate_from_few_runs_has_a_warning(ran: int, long: int, said: list[str]) -> None:
    """The more the run times vary, the more runs are needed."""
    took_ms = [30 * RUN_MS] * long + [RUN_MS] * (ran - long)
    total = JobTotals(ran, ran, sum(took_ms), 0, max(took_ms), histogram_of(took_ms))
    day = stored(NOW_MS - DAY_MS, ran)._replace(numbers=msgspec.msgpack.encode(total))
    state, past = state_of(jobs("mail", 360)), PAST._replace(days=[day])
    (mail,) = compute_forecast(state, past, NOW_MS, ForecastParameters(12 * HOUR_MS)).queues
    assert (mail.sample_warnings, mail.unknown) == (said, [])
    assert mail.empty_ms is not None


def keyed(state: State, whose: list[str], queue: str = "api") -> None:
    values = KeyColumns(("customer",), [whose])
    tell(state, jobs(queue, len(whose)), values)


def test_each_customer_waits_for_its_own_limit() -> None:
    state = state_of(
        SetLimit("key", "customer", concurrency=1),
        SetLimit("key", "customer", "slow", rate=rate_of(30, HOUR_MS, 1)),
    )
    keyed(state, ["ann"] * 300 + ["bob"] * 60 + ["slow"] * 90)
    (api,) = told(state).queues
    assert api.empty_ms == pytest.approx(NOW_MS + 5 * HOUR_MS, abs=0.1 * HOUR_MS)
    # There are far more customers than the model tracks individually, and each may start one job an
    # hour. The slots need 45 minutes to run one job of each.
    state = state_of(SetLimit("key", "customer", rate=rate_of(1, HOUR_MS, 1)))
    keyed(state, [str(n) for n in range(900)] * 3)
    (api,) = told(state).queues
    assert api.empty_ms == pytest.approx(NOW_MS + 2.75 * HOUR_MS, abs=0.1 * HOUR_MS)


def test_a_declared_limit_delays_only_the_jobs_of_its_application() -> None:
    scope = LimitScope("shop", ("api",), (Limit("key", "customer", concurrency=1),))
    state = state_of(PutDeclaration(Declaration(":send", b"[]", scopes=(scope,))))
    keyed(state, ["ann"] * 300)
    keyed(state, ["ann"] * 60, "other")
    api, other = told(state).queues
    assert api.empty_ms == pytest.approx(NOW_MS + 5 * HOUR_MS, abs=0.1 * HOUR_MS)
    assert other.empty_ms < NOW_MS + HOUR_MS / 2


@pytest.fixture
def kinds(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Records the number of job kinds in each run of the model, which determines its cost."""
    found, run = list[int](), telling.run_model

    def counted(outlook: Any, *more: Any) -> Any:
        found.append(len(outlook.kinds))
        return run(outlook, *more)

    monkeypatch.setattr(telling, "run_model", counted)
    return found


def test_a_thousand_customers_with_costs_share_the_rate_of_one_api(kinds: list[int]) -> None:
    """Jobs cost 550 on average, so 200 of them start in an hour."""
    state = state_of(
        SetLimit("key", "customer", concurrency=1),
        SetLimit("key", "api", "ai", rate=rate_of(110_000, HOUR_MS, 1_100)),
    )
    keys = [(JobKey("api", "ai", 50 + n), JobKey("customer", str(n))) for n in range(1_000)]
    tell(state, jobs("api", 1_000), KeyJobs([*map(KeySet, keys)], [*range(1, 1_001)]))
    (api,) = told(state).queues
    assert api.empty_ms == pytest.approx(NOW_MS + 5 * HOUR_MS, abs=0.3 * HOUR_MS)
    assert max(kinds) <= KEYS_MAX + 1


def test_a_small_paused_customer_is_not_merged_with_the_others() -> None:
    state = state_of(SetLimit("key", "customer", concurrency=1))
    tell(state, SetLimit("key", "customer", "unpaid", paused=True))
    keyed(state, [*map(str, range(3 * KEYS_MAX))] * 2 + ["unpaid"])
    (api,) = told(state).queues
    assert (api.empty_ms, api.held_by) == (None, "key_limit")


def test_a_small_customer_with_an_open_breaker_is_not_merged_with_the_others() -> None:
    """That customer's jobs run one at a time, although there are twenty slots."""

    def empty_ms(broken: str) -> int:
        state = state_of(SetBreaker("key", "customer", broken, True))
        keyed(state, [*map(str, range(KEYS_MAX + 5))] * 31 + ["small"] * 30)
        return told(state).queues[0].empty_ms

    assert empty_ms("small") > empty_ms("nobody") + 20 * RUN_MS


def test_a_lock_for_each_order_holds_up_no_other(kinds: list[int]) -> None:
    spec = JobSpec("send", "mail")
    orders = [LinkedGroup(spec, [b"1"] * 2, locks=(f"order{n}",)) for n in range(600)]
    (mail,) = told(state_of(SubmitLinked(orders))).queues
    assert mail.empty_ms == pytest.approx(NOW_MS + HOUR_MS, abs=0.1 * HOUR_MS)
    assert max(kinds) <= KEYS_MAX + 1


def test_new_jobs_have_the_keys_of_those_that_wait() -> None:
    """Ann submits thirty jobs an hour and may run one at a time, so they use half of her limit."""
    state = state_of(SetLimit("key", "customer", concurrency=1))
    keyed(state, ["ann"] * 120)
    hours = [stored(NOW_MS - n * HOUR_MS, 30, "api") for n in range(49, 0, -1)]
    (api,) = compute_forecast(
        state, PAST._replace(hours=hours), NOW_MS, ForecastParameters(12 * HOUR_MS)
    ).queues
    assert api.empty_ms == pytest.approx(NOW_MS + 4 * HOUR_MS, abs=0.3 * HOUR_MS)


def test_jobs_wait_for_their_dependencies() -> None:
    state = state_of(jobs("mail", 40))
    after = LinkedGroup(JobSpec("send", "etl"), [b"1"] * 40, depends_on=(Dependency(40),))
    tell(state, SubmitLinked([after]))
    found = {each.queue: each for each in told(state).queues}
    assert found["mail"].empty_ms == pytest.approx(NOW_MS + RUN_MS, abs=RUN_MS)
    # Two minutes for the dependencies, and one for the first twenty dependent jobs.
    assert found["etl"].empty_ms == pytest.approx(NOW_MS + 3 * RUN_MS, abs=RUN_MS)


def test_jobs_that_share_a_lock_run_one_at_a_time() -> None:
    one = LinkedGroup(JobSpec("send", "mail"), [b"1"] * 120, locks=("db",))
    (mail,) = told(state_of(SubmitLinked([one]))).queues
    assert mail.empty_ms == pytest.approx(NOW_MS + 2 * HOUR_MS, abs=0.1 * HOUR_MS)


def test_less_than_a_day_does_not_tell_how_many_jobs_come() -> None:
    state = state_of()
    for minutes in (50, 35, 20, 5):
        tell(state, jobs("mail", 100))
        for row in (*state.tables.jobs.all_rows(), *state.tables.jobs.blocks.values()):
            row.run_at_ms = min(row.run_at_ms, NOW_MS - minutes * RUN_MS)
    (mail,) = told(state).queues
    assert "less than a day of history" in mail.unknown[0]
    (mail,) = told(state_of(jobs("mail", 400))).queues  # a single burst
    assert mail.unknown == []


def _schedule(every_ms: int, overlap: str, queue: str = "mail") -> PutSchedule:
    spec = JobSpec("send", queue, 1)
    return PutSchedule(queue, spec, b"1", "", every_ms, NOW_MS + every_ms, overlap=overlap)


@pytest.mark.parametrize("every_ms", [600_000, 2_000])
@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "terminate_other", "allow_all"])
@pytest.mark.parametrize("has_run", [False, True])
def test_runs_that_will_be_skipped_do_not_pile_up(
    every_ms: int, overlap: str, has_run: bool
) -> None:
    state = state_of(SetControl("queue", "mail", paused=True), _schedule(every_ms, overlap))
    now_ms = NOW_MS + every_ms * has_run
    if has_run:
        tell(state, FireSchedule("mail", now_ms, now_ms + every_ms), now_ms=now_ms)
        assert len(state.tables.jobs) == 1
    found = compute_forecast(state, PAST, now_ms, ForecastParameters(12 * HOUR_MS))
    expected = 12 * HOUR_MS / every_ms if overlap == "allow_all" else 1
    assert found.waiting[-1] == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize(
    ("every_ms", "overlap", "slots"),
    [(120_000, "skip", 0.5), (40_000, "skip", 0.75), (40_000, "buffer_one", 1), (2_000, "skip", 1)],
)
def test_only_the_runs_that_start_take_slots(every_ms: int, overlap: str, slots: float) -> None:
    limit = SetLimit("queue", "mail", concurrency=2)
    found = told(state_of(limit, _schedule(every_ms, overlap), jobs("mail", 2_000)))
    assert 2_000 - found.waiting[-1] == pytest.approx(720 * (2 - slots), rel=0.2)


def test_a_job_that_waits_for_a_budget_ends_in_the_next_period() -> None:
    state = state_of(SetLimit("key", "customer", budgets=(Budget(5, "d"),)))
    resets_ms = NOW_MS + 3 * HOUR_MS
    tell(state, OpenBudgetPeriod(BudgetPeriod("d", "UTC", 0, resets_ms)))
    state.tables.budget_spending.add(Account("customer", "ann", "d", "UTC"), "", 5)
    tell(state, jobs("api", 1), KeyJobs([KeySet((JobKey("customer", "ann", 5),))], [1]))
    (api,) = told(state).queues
    assert api.empty_ms == pytest.approx(resets_ms, abs=0.3 * HOUR_MS)


def test_a_job_that_waits_for_a_window_ends_after_the_opening() -> None:
    opens_ms = (NOW_MS // HOUR_MS + 3) * HOUR_MS
    start_s = opens_ms // 1000 % 86_400
    state = state_of(SetControl("queue", "api", windows=(Window(start_s, start_s + 3_600),)))
    tell(state, jobs("api", 1))
    (api,) = told(state).queues
    assert api.empty_ms == pytest.approx(opens_ms, abs=0.3 * HOUR_MS)
