"""Tests forecasts of scheduled runs that submit child jobs and wait for them."""

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS, JobTotals, histogram_of
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.sqlite_store import HistoryDatabase
from cluster.insight.forecast import child_job_discovery as offspring
from cluster.insight.forecast.child_job_discovery import live_runs, parent_id_of
from cluster.insight.forecast.child_job_wait_model import (
    ASSUMED_WAIT_NOTE,
    NEVER_COMPLETED_NOTE,
    UNLINKED_CHILDREN_NOTE,
    UNREAD_NOTE,
)
from cluster.insight.forecast.forked_forecast_runner import (
    ForecastParameters,
    compute_forecast,
    read_history_input,
)
from cluster.insight.forecast.results_and_slot_search import RunResult
from cluster.insight.forecast.worker_pools import (
    UNRESTRICTED_VIEWER,
    CallerVisibility,
    RequestedSize,
)
from cluster.machine.commands import (
    AssignJobs,
    Command,
    CompleteJobs,
    JobGroup,
    PutSchedule,
    RaiseLevel,
    RegisterWorker,
    SubmitJobs,
    TriggerSchedule,
)
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from quorate.wire.parsing.encoded_attributes import caller_as_creator, creator_tags
from tests.insight.forecast.forecast_rig import NOW_MS, stored
from tests.machine_driver import apply_batch

PART, PART_MS = JobSpec("send", "parts"), 2_000


class Nights:
    """A cluster with 30 two-slot workers and a daily schedule whose runs may take 3 minutes."""

    def __init__(self, store: HistoryDatabase) -> None:
        self.state, self.store, self.now_ms, self.index, self.run = State(), store, NOW_MS, 0, 0
        worker = RegisterWorker(WorkerSpec("w", 2, ("*",), ("send",)))
        night = PutSchedule(
            "night", JobSpec("send", "night"), b"1", "", DAY_MS, NOW_MS + 8 * HOUR_MS,
            total_timeout_ms=180_000,
        )  # fmt: skip
        self.tell(RaiseLevel(HIGHEST_LEVEL), *[worker] * 30, night)
        self.worker = next(iter(self.state.tables.workers.values())).id

    def tell(self, *commands: Command, after_ms: int = 0) -> None:
        self.now_ms, self.index = self.now_ms + after_ms, self.index + 1
        _, effects = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        if ended := list(effects.jobs_finished):
            self.store.write(FinishedBatch.of([(self.index, ended)]), self.index, durable=False)

    def begin(self) -> None:
        self.tell(TriggerSchedule("night"), after_ms=60_000)
        self.run = self.state.tables.schedules["night"].last_job_id
        self.tell(AssignJobs(self.worker, [self.run]))

    def work(self, slots: int = 60, turns: int = 1_000) -> None:
        jobs = self.state.tables.jobs
        for _ in range(turns):
            ready = [each for each in sorted(jobs) if jobs[each].state != lifecycle.RUNNING][:slots]
            if not ready:
                return
            self.tell(AssignJobs(self.worker, ready))
            self.tell(CompleteJobs(0, ready, [1] * len(ready)), after_ms=PART_MS)

    def end(self, after_ms: int = 10) -> None:
        self.tell(CompleteJobs(0, [self.run], [1]), after_ms=after_ms)

    def ran(self, submit: Submit, then_ms: int = 10) -> None:
        for _ in range(2):
            self.begin()
            submit(self)
            self.work()
            self.end(then_ms)

    def told(self, workers: int = 1, viewer: CallerVisibility = UNRESTRICTED_VIEWER) -> RunResult:
        days = []
        for queue, run_ms in (("night", 8_000), ("parts", PART_MS)):
            total = JobTotals(200, 200, 200 * run_ms, 0, run_ms, histogram_of([run_ms] * 200))
            day = stored(NOW_MS - DAY_MS, 200, queue)
            days.append(day._replace(numbers=msgspec.msgpack.encode(total)))
        past = read_history_input(self.store, self.now_ms, live_runs(self.state))._replace(
            days=days
        )
        wanted = () if viewer.visible_queues else (RequestedSize("", workers),)
        question = ForecastParameters(12 * HOUR_MS, wanted, viewer=viewer)
        runs = compute_forecast(self.state, past, self.now_ms, question).runs
        return next(each for each in runs if each.what == "schedule")


Submit = Callable[[Nights], None]


@pytest.fixture
def nights(tmp_path: Path) -> Iterator[Nights]:
    store = HistoryDatabase(tmp_path / "history.sqlite")
    yield Nights(store)
    store.close()


def keyed(nights: Nights, count: int = 240, name: str = "") -> None:
    keys = [f"{nights.run}/{name}{n}\nsend" for n in range(count)]
    nights.tell(SubmitJobs([JobGroup(PART, [b"1"] * count, unique_keys=keys)]))


def workflow(nights: Nights) -> None:
    items = msgspec.json.encode([*range(240)])
    steps = (
        StepPlan("find", PART, (b"1",)),
        StepPlan("all", PART, (b"1",), (), (Edge(0),), items=items),
    )
    nights.tell(SubmitWorkflow("load", steps, str(nights.run)))


def keyless(nights: Nights) -> None:
    nights.tell(SubmitJobs([JobGroup(PART, [b"1"] * 240)]))


def took_s(run: RunResult) -> float:
    assert run.end_ms is not None
    return (run.end_ms - run.start_ms) / 1_000


@pytest.mark.parametrize("submit", [keyed, workflow])
@pytest.mark.parametrize("turns", [None, 0, 20])
def test_a_run_ends_when_its_children_end(
    nights: Nights, submit: Submit, turns: int | None
) -> None:
    """Forecasts before the run starts, before it has submitted its children, and midway."""
    nights.ran(submit)
    if turns is not None:
        nights.begin()
    if turns:
        submit(nights)
        nights.work(2, turns)
    run = nights.told()
    assert took_s(run) == pytest.approx(242, abs=10)
    assert (run.in_time, run.more_slots, run.guesses) == (False, 1, [])
    assert nights.told(30).in_time


@pytest.mark.parametrize("submit", [keyed, workflow])
@pytest.mark.parametrize("turns", [0, 1, 5])
def test_a_run_that_only_submits_is_not_late(nights: Nights, submit: Submit, turns: int) -> None:
    """This holds whether none, some or all of the previous run's children have ended."""
    nights.begin()
    submit(nights)
    nights.end()
    nights.work(turns=turns)
    assert nights.told().in_time
    nights.begin()
    submit(nights)
    run = nights.told()
    assert (run.in_time, run.guesses) == (True, [])


def test_sequential_children_gain_nothing_from_more_slots(nights: Nights) -> None:
    def one_by_one(nights: Nights, count: int = 100) -> None:
        for number in range(count):
            keyed(nights, 1, f"{number}-")
            nights.work()

    nights.ran(one_by_one)
    before = nights.told(30)
    nights.begin()
    one_by_one(nights, 40)
    for run in (before, nights.told(30)):
        assert took_s(run) == pytest.approx(200, abs=10)
        assert (run.in_time, run.more_slots) == (False, None)


def test_a_function_waits_for_what_it_calls(nights: Nights) -> None:
    def called(nights: Nights) -> None:
        spec = JobSpec("send", "parts", tags=creator_tags(caller_as_creator(nights.run)))
        nights.tell(SubmitJobs([JobGroup(spec, [b"1"] * 240)]))

    nights.ran(called, then_ms=60_000)
    run = nights.told()
    assert took_s(run) == pytest.approx(300, abs=10)
    assert (run.in_time, run.guesses) == (False, [])


def test_a_run_that_long_outlasted_its_children_is_only_assumed_to_wait(nights: Nights) -> None:
    nights.ran(keyed, then_ms=60_000)
    run = nights.told()
    assert took_s(run) == pytest.approx(300, abs=10)
    assert (run.in_time, run.guesses) == (None, [ASSUMED_WAIT_NOTE])
    assert nights.told(30).in_time


def test_unlinked_jobs_that_end_with_a_run_make_its_forecast_uncertain(nights: Nights) -> None:
    nights.ran(keyless)
    run = nights.told()
    assert (run.in_time, run.guesses) == (None, [UNLINKED_CHILDREN_NOTE])


@pytest.mark.parametrize("is_deeper", [False, True])
def test_only_grandchildren_make_a_parent_uncertain(nights: Nights, is_deeper: bool) -> None:
    def both(nights: Nights) -> None:
        keyed(nights, 1)
        keys = [f"{nights.run + 1}/a\nsend"] if is_deeper else None
        nights.tell(SubmitJobs([JobGroup(PART, [b"1"], unique_keys=keys)]))

    nights.ran(both)
    assert nights.told().guesses == [UNLINKED_CHILDREN_NOTE] * is_deeper


def test_jobs_that_also_arrive_outside_a_run_are_not_its_children(nights: Nights) -> None:
    for _ in range(2):
        nights.begin()
        keyless(nights)
        nights.work()
        nights.end()
        keyless(nights)
        nights.work()
    run = nights.told()
    assert (run.in_time, run.guesses) == (True, [])


def test_runs_that_could_not_be_read_in_time_get_a_note(
    nights: Nights, monkeypatch: pytest.MonkeyPatch
) -> None:
    nights.ran(keyed)
    monkeypatch.setattr(offspring, "READ_S", -1.0)
    assert nights.told().guesses == [UNREAD_NOTE]


def test_a_schedule_that_never_completed_a_run_gets_a_note(nights: Nights) -> None:
    nights.tell(TriggerSchedule("night"))
    nights.tell(after_ms=HOUR_MS)
    assert nights.told().guesses == [NEVER_COMPLETED_NOTE]


def test_a_viewer_of_only_the_runs_queue_gets_its_forecast(nights: Nights) -> None:
    nights.ran(keyed)
    run = nights.told(viewer=CallerVisibility(QueueSet(frozenset(["night"]), ())))
    assert run.in_time


@pytest.mark.parametrize(
    ("key", "maker"),
    [("17", 17), ("17/a\nsend", 17), ("red.q\x1f17-a\nsend", 17), ("17a", 0), ("a/17", 0), ("", 0)],
)
def test_the_parent_id_is_read_from_the_start_of_a_key(key: str, maker: int) -> None:
    assert parent_id_of(key) == maker
