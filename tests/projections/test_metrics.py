"""Tests of the histograms and gauges that a node derives from effects and from its state."""

import asyncio

from cluster.machine.effects import Finished, new_effects
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.tables import Job, QueueRow, SpecRow
from cluster.projections.metrics import BUCKETS_MS, QUEUES_SHOWN_MAX, HistogramMs, Metrics

KIND = SpecRow(JobSpec("send"), QueueRow("default"), ("default", "send"))
COMPLETED, CANCELLED = lifecycle.COMPLETED, lifecycle.CANCELLED


def row(state: int, run_at_ms: int, started_ms: int) -> Job:
    return Job(1, KIND, b"", state, 0, run_at_ms, started_ms=started_ms)


def test_equal_values_count_as_often_as_they_come() -> None:
    one_by_one, together = HistogramMs(), HistogramMs()
    values = [0, 1, 2, 2, 2, 3, 86_400_000, 86_400_001, 86_400_001]
    for value_ms in values:
        one_by_one.observe(value_ms)
    together.observe_all(values)
    assert together.counts == one_by_one.counts
    assert sum(together.counts) == len(values)
    assert together.counts[len(BUCKETS_MS)] == 2
    assert together.sum_ms == sum(values)


def test_waits_and_durations_come_from_what_was_assigned_and_what_ended() -> None:
    metrics = Metrics(State, dict)
    effects = new_effects()
    effects.jobs_assigned += [
        row(lifecycle.RUNNING, 100, 103),
        row(lifecycle.RUNNING, 100, 103),
        row(lifecycle.RUNNING, 100, 900),
    ]
    effects.jobs_finished += [
        Finished(row(COMPLETED, 0, 100), 104),
        Finished(row(lifecycle.FAILED, 0, 100), 104),
        Finished(row(COMPLETED, 0, 100), 9_100),
        Finished(row(CANCELLED, 0, 100), 104),  # cancelled, so its duration is ignored
        Finished(row(lifecycle.FAILED, 0, 0), 104),  # never ran
    ]
    metrics.feed(effects)
    metrics.feed(new_effects())
    waits = metrics._wait
    assert (sum(waits.counts), waits.sum_ms) == (3, 806)
    durations = metrics._duration
    assert (sum(durations.counts), durations.sum_ms) == (3, 9_008)


def test_a_job_that_expires_while_awaiting_a_retry_records_no_duration() -> None:
    metrics, effects = Metrics(State, dict), new_effects()
    job = row(lifecycle.FAILED, 0, 100)
    effects.jobs_withdrawn.append(job)
    effects.jobs_finished.append(Finished(job, 3_600_000))
    metrics.feed(effects)
    assert sum(metrics._duration.counts) == 0


def test_a_starting_node_does_not_count_replayed_entries() -> None:
    state, effects = State(), new_effects()
    metrics = Metrics(lambda: state, dict, started_ms=1_000)
    effects.jobs_assigned += [row(lifecycle.RUNNING, 100, 103)]
    for state.now_ms in (998, 999, 1_000):
        metrics.feed(effects)
    assert sum(metrics._wait.counts) == 1


async def test_only_the_largest_queues_are_shown_and_the_rest_are_summed() -> None:
    """The thread that renders the metrics must also tolerate concurrent changes to the state."""
    state = State()
    for number in range(QUEUES_SHOWN_MAX + 500):
        kind = state.tables.intern_spec(JobSpec("send", f"customer{number}"))
        state.tables.count_by_spec(kind, lifecycle.SCHEDULED, 1 + (number >= 500))
    metrics = Metrics(lambda: state, dict)
    writing = asyncio.create_task(metrics.rendered())
    await asyncio.sleep(0)
    state.tables.intern_spec(JobSpec("send", "came meanwhile"))
    lines = (await writing).decode().splitlines()
    scheduled = [line for line in lines if 'state="scheduled"' in line]
    assert len(scheduled) == QUEUES_SHOWN_MAX + 1
    assert 'queue_depth{queue="",state="scheduled"} 500.0' in lines
    assert 'queue_depth{queue="customer500",state="scheduled"} 2.0' in lines
    assert "jobs_pending_total 2500.0" in lines


def test_a_gauge_of_the_node_is_exported_once_with_its_help_text() -> None:
    metrics = Metrics(State, lambda: {"fast_path_submissions": 3.0})
    lines = metrics.render().decode().splitlines()
    assert [line for line in lines if line.endswith(" 3.0")] == [
        "quorate_fast_path_submissions 3.0"
    ]
    assert any(line.startswith("# HELP quorate_fast_path_submissions Submis") for line in lines)
