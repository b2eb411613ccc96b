"""Job counts over time for the dashboard: 10-second steps for an hour and minutes for two days.

Each node derives them from the log, so any node can serve them after a failover. They are
differences of replicated totals, so the cost does not depend on the number of jobs.
"""

from collections import deque
from collections.abc import Callable, Sequence
from heapq import nlargest
from typing import NamedTuple, Protocol

import msgspec

from cluster.machine import views
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.tables import QueueRow
from cluster.projections.queue_activity import total_suspended

STEP_MS, STEPS = 10_000, 360
MINUTE_MS, MINUTES = 60_000, 2_880
QUEUES_MAX = 200  # only the fullest queues get a series
QUEUE_STEPS = 30  # five minutes
QUEUES_SCANNED_MAX = 10_000  # with more queues, sampling would stall the event loop
COUNTS = ("submitted", "completed", "failed", "cancelled", "retries")


class Point(NamedTuple):
    """One time step: the jobs counted during it, and the jobs waiting and running at its end."""

    submitted: int = 0
    completed: int = 0
    failed: int = 0
    cancelled: int = 0
    retries: int = 0
    pending: int = 0
    running: int = 0


NumberedPoint = tuple[int, Point]  # with its step number since the epoch


class PointRingBuffer:
    """A ring buffer of the newest points at one resolution. Idle steps are not stored."""

    def __init__(self, step_ms: int, steps: int) -> None:
        self.step_ms = step_ms
        self.steps = steps
        self._points: deque[NumberedPoint] = deque()

    @property
    def first_step(self) -> int | None:
        """The first step with data. It may be incomplete if this node started during it."""
        return self._points[0][0] if self._points else None

    def add(self, at_ms: int, point: Point) -> None:
        step = at_ms // self.step_ms
        if self._points and self._points[-1][0] == step:  # still the same minute
            point = _merge_points(self._points.pop()[1], point)
        self._points.append((step, point))
        while self._points[0][0] <= step - self.steps:
            self._points.popleft()

    def read(self, last_step: int, open_ms: int, latest: Point | None) -> list[Point | None]:
        """Returns the steps up to `last_step`, oldest first, with None where this node has no data.
        `latest` is the step that began at `open_ms` and is not stored yet."""
        by_step = dict(self._points)
        if latest is not None:
            step = open_ms // self.step_ms
            by_step[step] = _merge_points(by_step[step], latest) if step in by_step else latest
        first_step, point = min(by_step, default=last_step + 1), Point()
        points: list[Point | None] = []
        for step in range(last_step - self.steps + 1, last_step + 1):
            if step < first_step:
                points.append(None)
                continue
            point = by_step.get(step) or Point(pending=point.pending, running=point.running)
            points.append(point)
        return points

    def backfill(self, last_step: int, peer_points: Sequence[Point | None]) -> None:
        """Backfills older steps from another node's series, which ends at step `last_step`."""
        first_step = last_step + 1 if self.first_step is None else self.first_step
        numbered = enumerate(peer_points, last_step - len(peer_points) + 1)
        older = [(step, point) for step, point in numbered if point and step <= first_step]
        if older and older[-1][0] == self.first_step:
            self._points.popleft()  # this node has only part of that step
        self._points.extendleft(reversed(older))

    def stored(self) -> list[NumberedPoint]:
        return list(self._points)

    def restore(self, points: Sequence[NumberedPoint]) -> None:
        self._points = deque(points)

    def clear(self) -> None:
        self._points.clear()


def _merge_points(before: Point, after: Point) -> Point:
    sums = [old + new for old, new in zip(before[: len(COUNTS)], after, strict=False)]
    return Point(*sums, *after[len(COUNTS) :])


class Replica(Protocol):
    """The replicated state machine as this projection sees it. A snapshot replaces `state`."""

    state: State

    def on_effects(self, listener: Callable[[Effects, int], None]) -> None: ...
    def on_restored(self, listener: Callable[[State], None]) -> None: ...


class SavedSeries(msgspec.Struct):
    """The form of `TimeSeries` in an interim snapshot. It holds only numbers."""

    fine: list[NumberedPoint]
    coarse: list[NumberedPoint]
    step: int
    totals: tuple[int, ...]
    totals_at_step_start: tuple[int, ...]
    live_jobs: int


class TimeSeries:
    """Samples the replicated totals after every log entry, at fine and coarse resolution."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        replica.on_effects(self._on_effects)
        replica.on_restored(self._reset)
        self.fine, self.coarse = (
            PointRingBuffer(STEP_MS, STEPS),
            PointRingBuffer(MINUTE_MS, MINUTES),
        )
        self._queues: deque[tuple[int, dict[str, int]]] = deque(maxlen=QUEUE_STEPS)
        self._step = 0  # the current step in replicated time; 0 before the first entry
        self._totals = self._totals_at_step_start = (0,) * len(COUNTS)
        self._live_jobs = 0  # jobs that wait or run, after the last batch

    def encode(self) -> bytes:
        saved = SavedSeries(
            fine=self.fine.stored(),
            coarse=self.coarse.stored(),
            step=self._step,
            totals=self._totals,
            totals_at_step_start=self._totals_at_step_start,
            live_jobs=self._live_jobs,
        )
        return msgspec.msgpack.encode(saved)

    def load(self, encoded: bytes) -> Callable[[], None]:
        """Returns a function that restores the encoded series. Raises ValueError."""
        try:
            saved = msgspec.msgpack.decode(encoded, type=SavedSeries)
        except msgspec.DecodeError as error:
            raise ValueError(f"the saved time series cannot be read: {error}") from error

        def restore() -> None:
            self.fine.restore(saved.fine)
            self.coarse.restore(saved.coarse)
            self._step = saved.step
            self._totals = saved.totals
            self._totals_at_step_start = saved.totals_at_step_start
            self._live_jobs = saved.live_jobs

        return restore

    def _on_effects(self, effects: Effects, index: int) -> None:
        state = self._replica.state
        totals, step = state.totals, state.now_ms // STEP_MS
        if step != self._step:
            self._advance(state, step)
        self._totals = (
            totals.submitted,
            totals.completed,
            totals.failed,
            totals.cancelled,
            totals.retries,
        )
        self._live_jobs = views.job_count(state)

    def _reset(self, state: State) -> None:
        """Clears all series after a snapshot replaced the state or time was set back."""
        self.fine.clear()
        self.coarse.clear()
        self._queues.clear()
        self._step = 0

    def _advance(self, state: State, step: int) -> None:
        if step < self._step:
            self._reset(state)
        if self._step:
            at_ms, point = self._step * STEP_MS, self._point(state)
            self.fine.add(at_ms, point)
            self.coarse.add(at_ms, point)
        else:
            self._totals = tuple(getattr(state.totals, name) for name in COUNTS)
        self._totals_at_step_start, self._step = self._totals, step
        self._queues.append((step, _waiting_by_queue(state)))

    def _point(self, state: State) -> Point:
        deltas = [
            now - before
            for now, before in zip(self._totals, self._totals_at_step_start, strict=True)
        ]
        # The state already includes the next step's first batch, so `running` is off by the jobs
        # that it started.
        running = min(views.jobs_by_status(state)["running"], self._live_jobs)
        pending = max(self._live_jobs - running - total_suspended(state), 0)
        return Point(*deltas)._replace(pending=pending, running=running)

    def read(self, now_ms: int, *, is_coarse: bool) -> tuple[int, list[Point | None]]:
        """Returns the start time of the last complete step, and all steps up to it."""
        ring = self.coarse if is_coarse else self.fine
        latest = self._point(self._replica.state) if self._step else None
        last_step = now_ms // ring.step_ms - 1
        return last_step * ring.step_ms, ring.read(last_step, self._step * STEP_MS, latest)

    def queues(self, now_ms: int) -> dict[str, list[int]]:
        """Returns the number of waiting jobs in each of the fullest queues, per step of the last
        five minutes."""
        by_step = dict(self._queues)
        if self._step:
            by_step[self._step] = _waiting_by_queue(self._replica.state)
        series: dict[str, list[int]] = {
            name: [] for waiting in by_step.values() for name in waiting
        }
        last_step, current = now_ms // STEP_MS, dict[str, int]()
        for step in range(last_step - QUEUE_STEPS + 1, last_step + 1):
            current = by_step.get(step, current)
            for name, counts in series.items():
                counts.append(current.get(name, 0))
        return series


def _waiting_by_queue(state: State) -> dict[str, int]:
    if views.queue_count(state) > QUEUES_SCANNED_MAX:
        return {}
    fullest = nlargest(QUEUES_MAX, state.tables.queues.values(), key=_waiting)
    return {queue.name: _waiting(queue) for queue in fullest}


def _waiting(queue: QueueRow) -> int:
    return queue.scheduled + queue.ready + queue.retrying - len(queue.suspended)
