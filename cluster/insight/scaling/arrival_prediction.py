"""Predicts job arrivals from the same time of day on earlier days and in earlier weeks.

A peak counts only if it was seen twice, so a single import or outage does not start workers on the
next day. The input is the history's hourly totals, which every node has.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import partial

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS, EncodedTotals, read_encoded
from cluster.history.hourly_and_daily_totals import DUE_STEP_MS as STEP_MS
from cluster.history.record_types import HistoryError
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
lazy from cluster.history.background_writer import History
lazy from cluster.history.sqlite_store import HistoryDatabase

log = logging.getLogger("quorate.scaling")

Lane = tuple[str, str]  # queue and task
ExpectedArrivals = dict[
    Lane, dict[int, float]
]  # jobs by lane and by 10-minute step since the epoch

STEPS_PER_DAY = DAY_MS // STEP_MS
DAYS_AGO = (1, 2, 7, 8, 9, 14)
STEPS_AHEAD = 3  # The longest lead time is one step, and a reload may take into the next.
# Totals are filed under the hour in which the jobs finished, which is later than they arrived.
FINISHED_WITHIN_MS = 6 * HOUR_MS
# A day is unlike another if it has less than 1 / QUIET_DAY_FACTOR of its jobs.
QUIET_DAY_FACTOR = 2
FIRST_WAIT_S = 2.0


def expected_jobs(arrivals: Counter[int], step: int) -> float:
    """Returns the arrivals to expect in a step, given one lane's arrivals by step."""

    def at(days_ago: int) -> int:
        return arrivals[step - days_ago * STEPS_PER_DAY]

    def around(days_ago: int) -> int:
        """Returns the most arrivals around this step on an earlier day. A peak may be ten minutes
        early or late and still be the same peak."""
        return max(arrivals[step - days_ago * STEPS_PER_DAY + shift] for shift in (-1, 0, 1))

    daily: float = min(at(1), around(2))
    weekly: float = min(at(7), around(14))
    if around(7) * QUIET_DAY_FACTOR < min(around(8), around(9)):
        daily = min(daily, around(7))  # A week ago this weekday was quiet too, like a Saturday.
    recent, week_before = around(1) + around(2), around(8) + around(9)
    if recent * QUIET_DAY_FACTOR < week_before:
        weekly *= recent / week_before  # The workload has shrunk or ended since last week.
    return max(daily, weekly)


def read_buckets(store: HistoryDatabase, now_ms: int) -> list[EncodedTotals]:
    """Reads the hourly totals that contain the arrivals at this time of day on earlier days."""
    return [
        bucket
        for then_ms in (now_ms - days * DAY_MS for days in DAYS_AGO)
        for bucket in read_encoded(
            store.db, HOUR_MS, then_ms - STEP_MS, "task", before_ms=then_ms + FINISHED_WITHIN_MS
        )
    ]


def predict(buckets: Iterable[EncodedTotals], now_ms: int) -> ExpectedArrivals:
    """Returns the expected arrivals of the current step and of the next ones."""
    arrivals = defaultdict[Lane, Counter[int]](Counter)
    for bucket in buckets:
        for (queue, task, status), total in bucket.sums():
            needed_worker = status != "cancelled" and (queue, task) != NOTIFICATION_LANE
            if task and total.due and needed_worker:
                arrivals[queue, task].update(total.due)
    steps, prediction = (
        range(now_ms // STEP_MS, now_ms // STEP_MS + STEPS_AHEAD),
        ExpectedArrivals(),
    )
    for lane, counts in arrivals.items():
        expected = {step: jobs for step in steps if (jobs := expected_jobs(counts, step)) > 0}
        if expected:
            prediction[lane] = expected
    return prediction


class ArrivalPredictor:
    """Caches the predicted job arrivals, and recomputes them in the background every ten
    minutes."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._expected: ExpectedArrivals = {}
        self._step = -1
        self._reading: asyncio.Task[None] | None = None

    async def expected(self, now_ms: int) -> ExpectedArrivals:
        """Returns the latest prediction. Waits briefly if it does not cover the current time."""
        step = now_ms // STEP_MS
        if step != self._step and (self._reading is None or self._reading.done()):
            is_usable, self._step = step == self._step + 1, step
            self._reading = asyncio.create_task(self._read(now_ms))
            if not is_usable:
                await asyncio.wait([self._reading], timeout=FIRST_WAIT_S)
        return self._expected

    async def _read(self, now_ms: int) -> None:
        try:
            buckets = await self._history.search(partial(read_buckets, now_ms=now_ms))
        except HistoryError as error:
            log.warning("scaling cannot read the pattern of past arrivals: %s", error)
        else:
            self._expected = await asyncio.to_thread(predict, buckets, now_ms) if buckets else {}
