"""Computes forecasts in a forked child process, which sees the state as it was at the fork.

The event loop pays only for the fork. One child runs at a time: identical requests share its
result, and other requests are rejected at once. The child also filters the forecast to what the
caller may see, and is killed when no caller is waiting.
"""

import asyncio
import contextlib
import os
import resource
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from operator import add
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.consensus.snapshots.forked_child import ERROR_BYTES, run_child
from cluster.history import pool_size_samples
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    HOUR_MS,
    HOURS_KEPT,
    EncodedTotals,
    read_encoded,
)
from cluster.history.job_rows_to_records import from_history_record
from cluster.history.pool_size_samples import WorkerCount
from cluster.history.record_types import HistoryQuery
from cluster.insight.forecast.arrival_prediction import Lane
from cluster.insight.forecast.child_job_discovery import RunTraces, live_runs, read_traces
from cluster.insight.forecast.excluded_queues_and_tasks import UnknownNameError, check_exclusions
from cluster.insight.forecast.historical_job_statistics import FALLBACK_DAYS, RunStatistics
from cluster.insight.forecast.results_and_slot_search import (
    ForecastResult,
    QueueResult,
    run_forecast,
)
from cluster.insight.forecast.simulation_input import build_input
from cluster.insight.forecast.worker_pools import (
    UNRESTRICTED_VIEWER,
    CallerVisibility,
    ForecastPools,
    PoolSizePredictor,
    RequestedSize,
    UnknownPoolError,
)
from cluster.machine.state import State
from cluster.utils.under_gevent import call_blocking, fork, wait_for_child
lazy from cluster.history import History
lazy from cluster.history.sqlite_store import HistoryDatabase
lazy from cluster.raft_state import RaftState

TIME_S = 20.0  # for one forecast; a million jobs take about two seconds
EXTRA_MEMORY_BYTES_MAX = 512 << 20  # memory that the child may use beyond the node's
CACHE_TTL_S_MAX = 30.0  # longest cache time; the history's totals lag as much
KEPT_TIMES = 10  # a result is cached for this multiple of its computation time
CACHE_ENTRIES_MAX = 10
LANES_MAX = 50  # whose last job is looked up for its priority
PAGES_MAX = 3
SUCCESS_PREFIX = b"+"
ERRORS_BY_PREFIX = {"-": UnknownPoolError, "?": UnknownNameError}


LISTED_MAX = 1_000  # The most queues, and the most runs, that a forecast lists.
HIDDEN_UNCERTAINTY = "too little is known of the jobs that it waits for"


class ForecastError(Exception):
    """A valid forecast request could not be answered now."""


class ForecastParameters(NamedTuple):
    """The parameters of a forecast. `without` holds (kind, name) pairs to exclude, where the kind
    is queue, task or schedule."""

    horizon_ms: int
    wanted: tuple[RequestedSize, ...] = ()
    without: frozenset[tuple[str, str]] = frozenset()
    viewer: CallerVisibility = UNRESTRICTED_VIEWER


class HistoryInput(NamedTuple):
    """The forecast's input from the history. Totals stay encoded until the child reads them."""

    hours: list[EncodedTotals]
    days: list[EncodedTotals]
    priorities: Mapping[Lane, int]
    worker_counts: Sequence[WorkerCount] = ()
    traces: RunTraces = RunTraces()


def compute_forecast(
    state: State, history_input: HistoryInput, now_ms: int, parameters: ForecastParameters
) -> ForecastResult:
    """Computes a forecast. It is slow and read-only. Raises UnknownPoolError and
    UnknownNameError."""
    size_predictor = PoolSizePredictor(history_input.worker_counts, now_ms)
    pools = ForecastPools(
        state, size_predictor, parameters.horizon_ms, parameters.wanted, parameters.viewer
    )
    statistics = RunStatistics(history_input.hours, history_input.days, now_ms)
    check_exclusions(state, statistics, parameters.without, parameters.viewer)
    horizon_ms, exclusions = parameters.horizon_ms, parameters.without
    forecast_input = build_input(
        state,
        statistics,
        pools,
        now_ms,
        horizon_ms,
        exclusions,
        history_input.priorities,
        history_input.traces,
    )
    return visible_forecast(run_forecast(forecast_input, now_ms), parameters.viewer)


def read_history_input(
    store: HistoryDatabase, now_ms: int, live: Mapping[str, int] = {}
) -> HistoryInput:
    """Reads the forecast's input in a history thread. `live` maps schedules to their current
    job."""
    hours = read_encoded(store.db, HOUR_MS, now_ms - HOURS_KEPT * HOUR_MS, "task")
    days = read_encoded(store.db, DAY_MS, now_ms - FALLBACK_DAYS * DAY_MS, "task")
    traces = read_traces(store, live)
    return HistoryInput(
        hours, days, _priorities(store, hours), pool_size_samples.read(store.db), traces
    )


def _priorities(store: HistoryDatabase, hours: list[EncodedTotals]) -> dict[Lane, int]:
    """Returns the priority of the busiest lanes. Totals have no priorities, so it is taken from
    each lane's latest job."""
    busy_ms: Counter[Lane] = Counter()
    for hour in hours:
        for (queue, task, _), total in hour.sums():
            if task:
                busy_ms[queue, task] += total.busy_ms
    priorities = {}
    for lane, _ in busy_ms.most_common(LANES_MAX):
        next_id: int | None = (1 << 63) - 1
        for _ in range(PAGES_MAX):
            if next_id is None:
                break
            rows, next_id = store.page(HistoryQuery(queue=lane[0], name=lane[1]), next_id, 1)
            if rows:
                priorities[lane] = from_history_record(rows[0]).job.spec_row.spec.priority
                break
    return priorities


class _Pending:
    """A forecast in progress and the number of callers that wait for it."""

    def __init__(self, task: asyncio.Task[ForecastResult]) -> None:
        self.task = task
        self.waiters = 0


class ForecastService:
    """A node's forecast service, which caches results and runs one computation at a time."""

    def __init__(self) -> None:
        self._cache: dict[
            ForecastParameters, tuple[float, ForecastResult]
        ] = {}  # with its expiry in loop time
        self._pending: dict[ForecastParameters, _Pending] = {}  # at most one

    async def ask(
        self, parameters: ForecastParameters, raft: RaftState, history: History
    ) -> ForecastResult:
        """Returns a forecast. Raises ForecastError and the errors of `compute_forecast`. Cancelling
        the last waiting caller kills the child process."""
        expires_s, result = self._cache.get(parameters, (0.0, None))
        if result is not None and asyncio.get_running_loop().time() < expires_s:
            return result
        pending = self._pending.get(parameters)
        if pending is None:
            if self._pending:
                raise ForecastError("this node is still computing another forecast")
            task = asyncio.create_task(self._compute(parameters, raft, history))
            pending = self._pending[parameters] = _Pending(task)
        pending.waiters += 1
        try:
            # `shield` would log errors that other callers receive
            await asyncio.wait((pending.task,))
            return pending.task.result()
        finally:
            pending.waiters -= 1
            if not pending.waiters:  # finished, failed or no longer wanted
                del self._pending[parameters]
                pending.task.cancel()

    async def _compute(
        self, parameters: ForecastParameters, raft: RaftState, history: History
    ) -> ForecastResult:
        clock = asyncio.get_running_loop().time
        started_s = clock()
        live = live_runs(raft.state)
        history_input = await history.search(
            partial(read_history_input, now_ms=raft.now_ms, live=live)
        )
        await raft.before_fork()
        result = await _compute_in_child(raft.state, history_input, raft.now_ms, parameters)
        while len(self._cache) >= CACHE_ENTRIES_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache.pop(parameters, None)
        finished_s = clock()
        self._cache[parameters] = (
            finished_s + min(KEPT_TIMES * (finished_s - started_s), CACHE_TTL_S_MAX),
            result,
        )
        return result


async def _compute_in_child(
    state: State, history_input: HistoryInput, now_ms: int, parameters: ForecastParameters
) -> ForecastResult:
    reader, writer = os.pipe()
    try:
        child_pid = fork()
        if not child_pid:
            run_child(lambda: _child_main(state, history_input, now_ms, parameters, writer), writer)
    except OSError as error:
        os.close(reader)
        raise ForecastError(f"the forecast process could not be started: {error}") from None
    finally:
        os.close(writer)
    reading = asyncio.ensure_future(asyncio.to_thread(_read_child_output, reader, child_pid))
    try:
        async with asyncio.timeout(TIME_S):
            output = await asyncio.shield(reading)
    except TimeoutError:
        raise ForecastError(
            f"the forecast was stopped, because it took longer than {TIME_S:.0f} seconds"
        ) from None
    finally:
        if not reading.done():  # once the child is reaped, its pid may be reused
            with contextlib.suppress(ProcessLookupError):
                os.kill(child_pid, signal.SIGKILL)
    if output.startswith(SUCCESS_PREFIX):
        return msgspec.msgpack.decode(output[len(SUCCESS_PREFIX) :], type=ForecastResult)
    text = output[:ERROR_BYTES].decode(errors="replace")
    for prefix, error_type in ERRORS_BY_PREFIX.items():
        if text.startswith(prefix):
            raise error_type(text[1:])
    raise ForecastError(f"the forecast failed: {text or 'its process was ended'}")


def _child_main(
    state: State,
    history_input: HistoryInput,
    now_ms: int,
    parameters: ForecastParameters,
    pipe: int,
) -> None:
    """Runs in the child. CPU and memory limits end it if it is orphaned or would starve the
    node."""
    resource.setrlimit(resource.RLIMIT_CPU, (round(TIME_S), round(TIME_S)))
    with contextlib.suppress(OSError):  # /proc exists only on Linux
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        limit_bytes = pages * resource.getpagesize() + EXTRA_MEMORY_BYTES_MAX
        resource.setrlimit(resource.RLIMIT_AS, (limit_bytes, limit_bytes))
    _write(_encoded_result(state, history_input, now_ms, parameters), pipe)


def _encoded_result(
    state: State, history_input: HistoryInput, now_ms: int, parameters: ForecastParameters
) -> bytes:
    try:
        return SUCCESS_PREFIX + msgspec.msgpack.encode(
            compute_forecast(state, history_input, now_ms, parameters)
        )
    except tuple(ERRORS_BY_PREFIX.values()) as error:
        prefix = next(
            prefix
            for prefix, error_type in ERRORS_BY_PREFIX.items()
            if isinstance(error, error_type)
        )
        return f"{prefix}{error}".encode()


def _write(output: bytes, pipe: int) -> None:
    remaining = memoryview(output)
    while remaining:
        remaining = remaining[os.write(pipe, remaining) :]


def _read_child_output(reader: int, child_pid: int) -> bytes:
    with os.fdopen(reader, "rb") as pipe:
        result = call_blocking(pipe.read)
    wait_for_child(child_pid)
    return result


def visible_forecast(result: ForecastResult, viewer: CallerVisibility) -> ForecastResult:
    """Returns the queues and runs that the viewer may see, most urgent first and truncated, with
    their total backlog. This runs in the child process, so the event loop never handles tens of
    thousands of queues."""
    visible_queues = viewer.visible_queues
    queues = [
        each
        for each in result.queues
        if visible_queues is None or visible_queues.includes(each.queue)
    ]
    runs = [
        each
        for each in result.runs
        if visible_queues is None or all(map(visible_queues.includes, each.queues))
    ]
    for run in runs:
        # the texts would reveal hidden task names
        if visible_queues is not None and not all(map(visible_queues.includes, run.needs)):
            run.unknown, run.sample_warnings = [HIDDEN_UNCERTAINTY] if run.unknown else [], []
    backlog = [0] * max((len(each.waits) for each in queues), default=0)
    for each in queues:
        backlog = [*map(add, backlog, map(add, each.waits, each.delayed))]
    queues = [each for each in queues if each.most]
    queues.sort(key=_urgency)
    runs.sort(key=lambda each: (each.in_time is not False, each.start_ms))
    for each in queues[:LISTED_MAX]:
        each.left, each.waits, each.delayed = each.waits[-1], [], []
    return replace(result, queues=queues[:LISTED_MAX], runs=runs[:LISTED_MAX], waiting=backlog)


def _urgency(each: QueueResult) -> tuple[bool, int, int]:
    return each.empty_ms is not None, -each.waits[-1], -each.waiting
