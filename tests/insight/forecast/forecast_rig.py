"""A state and a history for forecast tests: two workers with ten slots each, one-minute jobs."""

from functools import partial
from typing import Any

import msgspec

from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    EncodedTotals,
    JobTotals,
    TotalsKey,
    histogram_of,
)
from cluster.insight.forecast.arrival_prediction import STEP_MS, STEPS_PER_HOUR
from cluster.insight.forecast.forked_forecast_runner import HistoryInput
from cluster.machine.apply import apply
from cluster.machine.commands import (
    Batch,
    Command,
    JobGroup,
    RaiseLevel,
    RegisterWorker,
    SubmitJobs,
)
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch

NOW_MS = 20_000 * DAY_MS
RUN_MS = 60_000
LANES = (("mail", "send"), ("api", "send"), ("shut", "send"), ("etl", "send"), ("night", "send"))


def stored(start_ms: int, jobs: int, queue: str = "mail", waited_ms: int = 0) -> EncodedTotals:
    """Returns the totals of an hour in which `jobs` one-minute jobs ended. They became due evenly
    over the hour or, if `waited_ms` is set, all at once that long before it began."""
    total = JobTotals(
        jobs, jobs, jobs * RUN_MS, jobs * waited_ms, RUN_MS, histogram_of([RUN_MS] * jobs)
    )
    first = (start_ms - waited_ms) // STEP_MS
    steps = range(first, first + (1 if waited_ms else STEPS_PER_HOUR))
    total.due = {step: jobs // len(steps) for step in steps}
    total.due[first] += jobs % len(steps)
    key = TotalsKey("task", queue, "send", "completed")
    return EncodedTotals(
        start_ms, 1, msgspec.json.encode([key[1:]]).decode(), msgspec.msgpack.encode(total)
    )


PAST = HistoryInput([], [stored(NOW_MS - DAY_MS, 10, queue) for queue, _ in LANES], {})


def state_of(*commands: Command) -> State:
    state = State()
    worker = WorkerSpec("w", 10, ("*",), ("send",))
    apply(state, Batch(1, NOW_MS, [RaiseLevel(HIGHEST_LEVEL), *[RegisterWorker(worker)] * 2]))
    tell(state, *commands)
    return state


tell = partial(apply_batch, now_ms=NOW_MS, check=False)


def jobs(queue: str, count: int, priority: int = 5, **more: Any) -> SubmitJobs:
    return SubmitJobs([JobGroup(JobSpec("send", queue, priority), [b"1"] * count, **more)])
