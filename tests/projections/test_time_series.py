"""Tests that time series count per step, fill idle steps and backfill from other nodes."""

import pytest

from cluster.machine.effects import new_effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.projections.time_series import MINUTES, STEPS, Point, PointRingBuffer, TimeSeries

T0 = 1_800_000_000_000  # the start of both a step and a minute


class Replica:
    """A fake replica whose listeners the test calls through `applied` and `restored`."""

    def __init__(self):
        self.state = State()

    def on_effects(self, listener):
        self.applied = lambda: listener(new_effects(), 1)

    def on_restored(self, listener):
        self.restored = lambda: listener(self.state)


@pytest.fixture
def replica():
    return Replica()


@pytest.fixture
def state(replica):
    return replica.state


@pytest.fixture
def series(replica):
    return TimeSeries(replica)


def apply(replica, at_ms, **done):
    state = replica.state
    state.now_ms = at_ms
    for name, count in done.items():
        setattr(state.totals, name, getattr(state.totals, name) + count)
    replica.applied()


def test_a_step_has_what_happened_in_it(replica, state, series):
    apply(replica, T0)
    apply(replica, T0 + 1, submitted=5, completed=3)
    apply(replica, T0 + 9_999, completed=2)
    apply(replica, T0 + 10_000, submitted=7)
    at_ms, points = series.read(T0 + 20_000, is_coarse=False)
    assert at_ms == T0 + 10_000 and len(points) == STEPS
    assert points[-3:] == [None, Point(submitted=5, completed=5), Point(submitted=7)]


def test_idle_steps_count_zero_and_keep_the_pending_jobs(replica, state, series):
    queue = state.tables.intern_spec(JobSpec("t", "mail")).queue
    apply(replica, T0)
    queue.ready = state.tables.jobs.in_blocks = 4
    apply(replica, T0 + 5_000, submitted=4)
    _, points = series.read(T0 + 50_000, is_coarse=False)  # nothing was applied since
    assert points[-5:] == [Point(submitted=4, pending=4)] + [Point(pending=4)] * 4
    assert series.queues(T0 + 50_000) == {"mail": [0] * 24 + [4] * 6}


def test_a_minute_sums_its_steps(replica, state, series):
    for step in range(13):
        apply(replica, T0 + step * 10_000 + 5, completed=1)
    _, points = series.read(T0 + 130_000, is_coarse=True)
    # The first batch a node applies only says where counting begins.
    assert len(points) == MINUTES and [p.completed for p in points[-2:]] == [5, 6]


def test_memory_is_bounded(replica, state, series):
    for step in range(STEPS * 10):
        apply(replica, T0 + step * 10_000, submitted=1)
    assert len(series.fine._points) == STEPS
    assert len(series.coarse._points) <= MINUTES


@pytest.mark.parametrize("how", ["snapshot", "setback"])
def test_a_snapshot_or_setback_leaves_a_gap(replica, state, series, how):
    apply(replica, T0)
    apply(replica, T0 + 10_000, submitted=1)
    if how == "snapshot":
        replica.restored()
        apply(replica, T0 + 90_000, submitted=1_000)
    else:
        apply(replica, T0 - 90_000, submitted=1_000)
    _, points = series.read(state.now_ms + 10_000, is_coarse=False)
    assert points[-2:] == [None, Point()]


def test_backfill_replaces_missing_steps_and_the_partial_first_step():
    ring = PointRingBuffer(10_000, 6)
    ring.add(100_000, Point(submitted=1))  # this node started during step 10
    ring.add(110_000, Point(submitted=9))
    ring.backfill(11, [None, Point(submitted=8), Point(submitted=7), Point(submitted=99)])
    assert ring.read(11, 0, None) == [
        *[None] * 3, Point(submitted=8), Point(submitted=7), Point(submitted=9),
    ]  # fmt: skip
