"""Tests how jobs, keys and schedules are corrected when time ran ahead and is set back."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from machine_moves import KINDS, batch_of
from machine_replicas import Script, book, dump, goes_on_from_snapshots, replay
from machine_scripts import hunt
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.base.schedule_timing_types import MissedRange, TimingPlan, Trigger
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.schedules.early_runs import split_off_early_runs
from cluster.machine.reducers.time import state_timestamp_correction
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.schedules.commands import FireDatedSchedule
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.machine.stored.time.replicated_timers import OVERDUE_GRACE_MS
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job

numbers = st.integers(0, NUMBER_MAX)
moves = st.builds(Move, st.integers(0, len(KINDS) - 1), numbers, numbers, numbers, numbers)
scripts = st.lists(st.tuples(numbers, st.lists(moves, max_size=4)), min_size=1, max_size=6)
backs_ms = st.sampled_from((1, 40, 900, 7_000, 80_000, 86_400_000))


def play(parts: list[tuple[Script, int]]) -> tuple[State, list[bytes]]:
    """Applies each script and then sets the time back by `back_ms`. Returns the state and log."""
    state, log = State(), [c.encode_batch(c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL)]))]
    book(state, log[0])
    for script, back_ms in parts:
        for step, some in script:
            log.append(c.encode_batch(batch_of(state, step, some)))
            book(state, log[-1])
            invariants.check_invariants(state)
        back = c.SetTimeBack(max(state.now_ms - back_ms, 1), state.setbacks)
        now = c.Batch(state.epoch, state.now_ms, [back], state.setbacks)
        log.append(c.encode_batch(now))
        book(state, log[-1])
        invariants.check_invariants(state)
    return state, log


parts = st.lists(st.tuples(scripts, backs_ms), min_size=1, max_size=3)


@hunt
@given(parts=parts, restart_at=st.sets(st.integers(0, 40), min_size=1, max_size=6))
def test_replicas_agree_about_a_time_that_was_set_back(
    parts: list[tuple[Script, int]], restart_at: set[int]
) -> None:
    state, log = play(parts)
    assert dump(replay(log)) == dump(state)
    twin = goes_on_from_snapshots(log, restart_at)
    assert dump(twin) == dump(state)


# In these tests the clock is correct at RIGHT_MS, jumps three days ahead and is then set back.

DAY_MS, HOUR_MS = 86_400_000, 3_600_000
RIGHT_MS = 1_795_000_000_123
WRONG_MS = RIGHT_MS + 3 * DAY_MS


class Cluster:
    """A state machine together with its leader's clock."""

    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        self.state = State()
        self.now_ms = RIGHT_MS
        self.does(c.RaiseLevel(level), c.RegisterWorker(WorkerSpec("w", 9, ("q",), ("t",))))

    def does(self, *commands: c.Command) -> list[Result]:
        batch = c.Batch(1, self.now_ms, list(commands), self.state.setbacks)
        results, self.effects = book(self.state, c.encode_batch(batch))
        invariants.check_invariants(self.state)
        return results

    def submits(self, *, count: int = 1, **fields: int) -> int:
        self.does(c.SubmitJobs([c.JobGroup(JobSpec("t", "q"), [b"1"] * count, **fields)]))
        return self.state.next_job_id - count

    def leaps(self) -> None:
        self.now_ms += 3 * DAY_MS
        self.does()

    def comes_back(self, after_ms: int = 6_000) -> None:
        """Sets the time back, `after_ms` after the jump."""
        self.now_ms += after_ms
        self.does()
        self.now_ms -= 3 * DAY_MS
        assert self.does(c.SetTimeBack(self.now_ms, self.state.setbacks)) == [DONE]

    def job(self, job_id: int) -> Job:
        return self.state.tables.jobs[job_id]


@pytest.mark.parametrize("count", [1, 20], ids=["row", "block"])
def test_a_due_time_from_before_the_jump_is_kept_and_the_job_waits_again(count: int) -> None:
    cluster = Cluster()
    soon = cluster.submits(count=count, run_at_ms=RIGHT_MS + HOUR_MS)
    far = cluster.submits(count=count, run_at_ms=RIGHT_MS + 9 * DAY_MS)
    cluster.leaps()
    assert cluster.job(soon).state == lifecycle.READY
    cluster.comes_back()
    for job_id, due_ms in ((soon, RIGHT_MS + HOUR_MS), (far, RIGHT_MS + 9 * DAY_MS)):
        job = cluster.job(job_id)
        assert (job.state, job.run_at_ms) == (lifecycle.SCHEDULED, due_ms)
    cluster.now_ms = RIGHT_MS + HOUR_MS
    cluster.does()
    assert cluster.job(soon).state == lifecycle.READY


@pytest.mark.parametrize("count", [1, 20], ids=["row", "block"])
def test_a_delay_from_during_the_jump_keeps_its_remaining_time(count: int) -> None:
    cluster = Cluster()
    cluster.leaps()
    delayed = cluster.submits(
        count=count, run_at_ms=WRONG_MS + HOUR_MS, deadline_ms=WRONG_MS + 2 * HOUR_MS
    )
    named_ms = (WRONG_MS + DAY_MS) // 1000 * 1000
    named = cluster.submits(count=count, run_at_ms=named_ms)
    cluster.comes_back()
    job = cluster.job(delayed)
    assert (job.created_ms, job.run_at_ms) == (RIGHT_MS, RIGHT_MS + HOUR_MS)
    assert job.extra is not None and job.extra.deadline_ms == RIGHT_MS + 2 * HOUR_MS
    assert cluster.job(named).run_at_ms == named_ms


def test_retries_keep_their_delay_and_running_jobs_their_time() -> None:
    cluster = Cluster()
    before, retried = cluster.submits(), cluster.submits()
    cluster.does(c.AssignJobs(1, [before]))
    cluster.leaps()
    cluster.does(c.AssignJobs(1, [retried]))
    failure = c.JobFailure(retried, 1, "E", "m", WRONG_MS + 30_000)
    cluster.does(c.FailJobs(1, [failure]))
    assert cluster.job(before).timer is None  # overdue only because of the jump
    cluster.comes_back()
    assert cluster.job(retried).run_at_ms == RIGHT_MS + 30_000
    timer = cluster.job(before).timer
    assert timer is not None and timer.due_ms == RIGHT_MS + HOUR_MS + OVERDUE_GRACE_MS


def test_unique_and_idempotency_keys_keep_their_remaining_lifetime() -> None:
    cluster = Cluster()
    cluster.leaps()
    group = c.JobGroup(JobSpec("t", "q"), [b"1"], unique_keys=["u"], unique_ttl_ms=HOUR_MS)
    cluster.does(c.SubmitJobs([group], "request", 1, HOUR_MS), c.AssignJobs(1, [1]))
    cluster.does(c.CompleteJobs(1, [1], [1]))
    cluster.comes_back()
    tables = cluster.state.tables
    assert tables.requests and tables.uniques
    cluster.now_ms = RIGHT_MS + HOUR_MS + 1_000
    cluster.does()
    assert not tables.requests and not tables.uniques


def test_batches_from_before_a_setback_and_repeated_setbacks_are_rejected() -> None:
    cluster = Cluster()
    cluster.leaps()
    late = c.encode_batch(c.Batch(1, cluster.now_ms, [c.PurgeDead([])], 0))
    opening = c.encode_batch(
        c.Batch(2, cluster.now_ms, [], 0)
    )  # from a new leader that has not applied the setback
    cluster.comes_back()
    now_ms = cluster.state.now_ms
    assert book(cluster.state, late)[0] == [Rejected.STALE_EPOCH]
    assert book(cluster.state, opening)[0] == []
    assert (cluster.state.now_ms, cluster.state.epoch) == (now_ms, 2)
    twice = c.Batch(2, now_ms, [c.SetTimeBack(now_ms - 5, 0), c.SetTimeBack(now_ms + 5, 1)], 1)
    assert book(cluster.state, c.encode_batch(twice))[0] == [Rejected.CONFLICT] * 2


# The schedule in these tests fires once a day, starting at NIGHT_MS.

NIGHT_MS = RIGHT_MS + HOUR_MS


def nightly(cluster: Cluster, overlap: str = "allow_all") -> ScheduleRow:
    plan = TimingPlan((Trigger(every_ms=DAY_MS, anchor_ms=NIGHT_MS),))
    cluster.does(
        c.PutSchedule(
            "n",
            JobSpec("t", "q"),
            b"",
            "",
            0,
            NIGHT_MS,
            plan=plan,
            next_nominal_ms=NIGHT_MS,
            overlap=overlap,
        )
    )
    row: ScheduleRow = cluster.state.tables.schedules["n"]
    return row


def test_a_schedule_resumes_from_where_the_clock_jumped() -> None:
    cluster = Cluster()
    row = nightly(cluster)
    cluster.leaps()
    merged = [MissedRange("merged", NIGHT_MS, NIGHT_MS + DAY_MS, 2)]
    third_ms, next_ms = NIGHT_MS + 2 * DAY_MS, NIGHT_MS + 3 * DAY_MS
    fire = c.FireSchedule("n", NIGHT_MS, next_ms, 0, next_ms, [], [third_ms], merged)
    cluster.does(fire)
    assert row.next_fire_ms == next_ms  # the schedule would now miss three nights
    cluster.comes_back()
    assert (row.accounted_ms, list(cluster.state.needs_replan)) == (RIGHT_MS, ["n"])
    cluster.does(c.ReplanSchedule("n", row.version, next_ms, NIGHT_MS, NIGHT_MS, "clock"))
    assert (row.next_fire_ms, cluster.state.needs_replan) == (NIGHT_MS, {})
    ran = []
    for night in range(4):
        at_ms = cluster.now_ms = NIGHT_MS + night * DAY_MS
        cluster.does(c.FireSchedule("n", at_ms, at_ms + DAY_MS, 0, at_ms + DAY_MS))
        events = [event for _, event in cluster.effects.schedule_events]
        ran += [(event.kind, event.reason) for event in events]
    assert ran == [("launched", ""), ("launched", ""), ("skipped", "ran_ahead"), ("launched", "")]
    assert row.ran_ahead is not None  # kept for a while, in case the clock jumps again
    at_ms = row.next_fire_ms
    cluster.now_ms = at_ms + 40 * DAY_MS
    cluster.does(
        c.FireSchedule("n", at_ms, at_ms + 50 * DAY_MS, 0, at_ms + 50 * DAY_MS, [cluster.now_ms])
    )
    assert row.ran_ahead is None


def test_an_early_run_is_not_repeated_when_the_clock_jumps_again() -> None:
    cluster = Cluster()
    row = nightly(cluster)
    first_ms = NIGHT_MS + DAY_MS
    for _ in range(2):
        cluster.leaps()
        next_ms = NIGHT_MS + 3 * DAY_MS
        cluster.does(c.FireSchedule("n", row.next_fire_ms, next_ms, 0, next_ms, [], [first_ms]))
        cluster.comes_back()
        replan = c.ReplanSchedule("n", row.version, row.next_fire_ms, NIGHT_MS, NIGHT_MS, "clock")
        cluster.does(replan)
    assert row.run_count == 1
    assert split_off_early_runs(row, [NIGHT_MS, first_ms]) == ([NIGHT_MS], [first_ms])


def test_an_occurrence_that_was_due_only_because_of_the_jump_waits_again() -> None:
    cluster = Cluster()
    row = nightly(cluster)
    cluster.leaps()
    assert cluster.state.due_schedules
    cluster.comes_back()
    assert row.timer is not None and row.next_fire_ms == NIGHT_MS
    assert not cluster.state.due_schedules and not cluster.state.needs_replan


def test_a_busy_schedule_repeats_no_early_run_after_a_long_jump() -> None:
    """The schedule has more early runs than it can remember individually."""
    cluster = Cluster()
    row = nightly(cluster)
    cluster.leaps()
    next_ms = NIGHT_MS + 3 * DAY_MS
    for _ in range(40):  # one run per minute
        fire = c.FireSchedule("n", row.next_fire_ms, next_ms, 0, next_ms)
        cluster.does(fire)
        (job,) = cluster.state.tables.jobs
        cluster.does(c.AssignJobs(1, [job]), c.CompleteJobs(1, [job], [1]))
        cluster.now_ms = next_ms
        next_ms += 60_000
    cluster.comes_back(0)
    cluster.does(
        c.ReplanSchedule(
            "n", row.version, row.next_fire_ms, NIGHT_MS + DAY_MS, NIGHT_MS + DAY_MS, "clock"
        )
    )
    left, ran = split_off_early_runs(
        row, [NIGHT_MS + DAY_MS, *(NIGHT_MS + 3 * DAY_MS + n * 60_000 for n in range(39))]
    )
    assert (left, len(ran)) == ([NIGHT_MS + DAY_MS], 39)


def test_buffered_occurrences_do_not_count_as_early_runs() -> None:
    """Like the previous test, but the last occurrences are buffered behind an unfinished run."""
    cluster = Cluster()
    row = nightly(cluster, "buffer_all")
    cluster.leaps()
    first_ms = next_ms = NIGHT_MS + 3 * DAY_MS
    for minute in range(40):
        cluster.does(c.FireSchedule("n", row.next_fire_ms, next_ms, 0, next_ms))
        (job,) = cluster.state.tables.jobs
        if minute < 37:
            cluster.does(c.AssignJobs(1, [job]), c.CompleteJobs(1, [job], [1]))
        cluster.now_ms = next_ms
        next_ms += 60_000
    assert row.waiting is not None
    waiting = row.waiting.buffer.tolist()
    assert waiting == [first_ms + n * 60_000 for n in (37, 38)]
    cluster.comes_back(0)
    ran = first_ms + 36 * 60_000
    assert split_off_early_runs(row, [ran, *waiting]) == (waiting, [ran])


def skips_two_of_many_early_runs(cluster: Cluster) -> tuple[ScheduleRow, list[int]]:
    """Fires 25 occurrences after a jump, and sets the time back. The third and the fourth are
    skipped, because the second is still running. Returns the schedule and the nominal times."""
    row = nightly(cluster, "skip")
    cluster.leaps()
    times = [cluster.now_ms + number * 1_000 for number in range(25)]
    for number, at_ms in enumerate(times):
        cluster.now_ms, next_ms = at_ms, at_ms + 1_000
        fire = FireDatedSchedule(
            "n", row.next_fire_ms, next_ms, 0, next_ms, [at_ms], starts=[at_ms - 1_000]
        )
        cluster.does(fire)
        if number not in (1, 2):
            (job,) = cluster.state.tables.jobs
            cluster.does(c.AssignJobs(1, [job]), c.CompleteJobs(1, [job], [1]))
    assert row.run_count == 23
    cluster.comes_back(0)
    return row, times


def test_skipped_occurrences_do_not_count_as_early_runs() -> None:
    row, times = skips_two_of_many_early_runs(Cluster(LEVEL_14))
    assert split_off_early_runs(row, times) == (times[2:4], times[:2] + times[4:])


def test_skipped_occurrences_count_as_early_runs_at_feature_level_13() -> None:
    row, times = skips_two_of_many_early_runs(Cluster(LEVEL_13))
    assert split_off_early_runs(row, times) == ([], times)


def test_no_early_run_is_repeated_if_skips_need_too_many_spans(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_timestamp_correction, "NARROWED_SPANS_MAX", 1)
    row, times = skips_two_of_many_early_runs(Cluster(LEVEL_14))
    assert split_off_early_runs(row, times) == ([], times)


def test_an_interval_defined_during_the_jump_has_its_anchor_corrected() -> None:
    cluster = Cluster()
    cluster.leaps()
    named_ms = (WRONG_MS + HOUR_MS) // 1000 * 1000
    plan = TimingPlan(
        (Trigger(every_ms=HOUR_MS, anchor_ms=WRONG_MS), Trigger(every_ms=5, anchor_ms=named_ms))
    )
    next_ms = WRONG_MS + HOUR_MS
    put = c.PutSchedule("s", JobSpec("t"), b"", "", 0, next_ms, plan=plan, next_nominal_ms=next_ms)
    cluster.does(put)
    cluster.comes_back()
    row = cluster.state.tables.schedules["s"]
    assert [each.anchor_ms for each in row.plan.triggers] == [RIGHT_MS, named_ms]
    assert list(cluster.state.needs_replan) == ["s"]


def test_a_schedule_that_is_changed_before_its_replan_skips_no_occurrence() -> None:
    """The change carries a next run from the wrong time. After the replan, it is rejected."""
    cluster = Cluster()
    row = nightly(cluster)
    cluster.leaps()
    wrong_ms = NIGHT_MS + 3 * DAY_MS
    cluster.does(c.FireSchedule("n", NIGHT_MS, wrong_ms, 0, wrong_ms))
    cluster.comes_back()
    change = c.PutSchedule(
        "n", row.spec, b"changed", "", 0, wrong_ms, True, plan=row.plan, next_nominal_ms=wrong_ms
    )
    cluster.does(change)
    row = cluster.state.tables.schedules["n"]
    assert (row.payload, list(cluster.state.needs_replan)) == (b"changed", ["n"])
    replan = c.ReplanSchedule("n", row.version, wrong_ms, NIGHT_MS, NIGHT_MS, "clock")
    assert cluster.does(replan, change) == [DONE, Rejected.STALE_FIRE]
    assert (row.next_fire_ms, cluster.state.needs_replan) == (NIGHT_MS, {})
