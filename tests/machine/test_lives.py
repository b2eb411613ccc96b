"""Tests that a restored cluster reuses no id, attempt, version or token of another incarnation."""

import random

import pytest
from machine_replicas import dump

from cluster.backup.restore import prepare_restored_state
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import (
    DONE,
    PerJobCodes,
    Registered,
    Rejected,
    ScheduleVersioned,
    Settled,
    Submitted,
)
from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from cluster.machine.feature_level_support import LEVEL_5, LEVEL_11
from cluster.machine.reducers.nodes.ids_after_restore import (
    CLOCK_MAX_MS,
    COUNT_SKIP_UNIT,
    ID_SKIP_UNIT,
    SKIP_FACTOR_MAX,
    initial_commands,
    mark_restored,
)
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Call,
    Close,
    Save,
)
from cluster.machine.stored.durable.rows import WAIT_TIMED_OUT, Question, Record, Wait
from cluster.machine.stored.jobs.rows import JobSpec, LinkedGroup
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock
from cluster.machine.stored.nodes.commands import BeginFencedLife
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell

WORKER = WorkerSpec("w", 9, ("*",), ("work",))
SPEC = JobSpec("work")
NOW_MS = 1_798_000_000_000  # December 2026
MINUTE_MS, YEAR_MS = 60_000, 365 * 86_400_000


def put(payload: bytes, expected_version: int = 0) -> c.PutSchedule:
    return c.PutSchedule(
        "s", SPEC, payload, "", 60_000, 0, replace=True, expected_version=expected_version
    )


def calendar(name: str, expected_version: int = 0) -> c.PutCalendar:
    return c.PutCalendar(name, [1], ["a day"], expected_version=expected_version)


def backup() -> bytes:
    """Two jobs that wait together, one that has had an attempt, a schedule and a calendar."""
    state = State()
    tell(
        state,
        c.RegisterWorker(WORKER),
        c.SubmitJobs([c.JobGroup(SPEC, [b"1", b"2"])]),
        c.SubmitJobs([c.JobGroup(SPEC, [b"3"])]),
        c.AssignJobs(1, [3]),
        c.ReleaseJobs(1, [3], [1]),
        put(b"first"),
        calendar("de"),
    )
    return dump(state)


def restored(life: str, clock_ms: int = 0, of: bytes | None = None) -> State:
    state = snapshot.load([of or backup()])
    prepare_restored_state(state)
    state = snapshot.load([dump(state)])  # as a restore writes it to disk
    assert tell(state, *initial_commands(state, life, clock_ms)) == [DONE]
    return snapshot.load([dump(state)])


def assigned(state: State, *job_ids: int) -> dict[int, int]:
    """Assigns the jobs to a new worker, and returns their attempt numbers."""
    (worker,) = tell(state, c.RegisterWorker(WORKER))
    assert isinstance(worker, Registered)
    tell(state, c.AssignJobs(worker.worker_id, list(job_ids)))
    return {job_id: state.tables.jobs[job_id].attempt for job_id in job_ids}


def test_a_worker_of_the_old_cluster_cannot_finish_a_job_of_the_backup() -> None:
    old, new = snapshot.load([backup()]), restored("01")
    for job_id, given in assigned(old, 1, 2, 3).items():
        before = assigned(new, job_id)[job_id]
        late = [
            c.CompleteJobs(0, [job_id], [given]),
            c.FailJobs(0, [c.JobFailure(job_id, given, "E", "m", 0)]),
            c.ReleaseJobs(0, [job_id], [given]),
        ]
        assert tell(new, *late) == [Settled([job_id])] * 3
        assert tell(new, c.CompleteJobs(0, [job_id], [before])) == [Settled([])]


def test_two_incarnations_of_one_backup_share_no_number() -> None:
    numbers = []
    for life in ("01", "02"):
        state = restored(life)
        (submitted,) = tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"new"])]))
        assert isinstance(submitted, Submitted)
        attempts = assigned(state, 1, 2, 3)
        assert assigned(state, submitted.first) == {submitted.first: 1}  # a new job starts at 1
        versions = {state.tables.schedules["s"].version, state.tables.calendars["de"].version}
        numbers.append(
            {submitted.first, *state.tables.workers, *attempts.values(), *versions} - {1}
        )
    assert not numbers[0] & numbers[1]


def test_a_version_from_before_the_restore_is_stale() -> None:
    state = restored("01")
    row = state.tables.schedules["s"]
    assert tell(state, put(b"of the old cluster", 1)) == [Rejected.STALE_VERSION]
    tell(state, put(b"newer", row.version))
    tell(state, c.DeleteSchedule("s"), put(b"made anew"))
    assert [tell(state, put(b"old", version)) for version in (1, 2, 3)] == [
        [Rejected.STALE_VERSION]
    ] * 3
    assert tell(state, calendar("de", 1)) == [Rejected.STALE_VERSION]
    tell(state, calendar("fr"))
    assert tell(state, calendar("fr", 1)) == [Rejected.STALE_VERSION]


def test_a_restore_does_not_kill_a_job_that_had_lost_a_worker_before() -> None:
    state = snapshot.load([backup()])
    tell(state, c.RaiseLevel(LEVEL_5), c.AssignJobs(1, [3]), c.RemoveWorker(1, True, "silent"))
    assigned(state, 3)
    assert prepare_restored_state(state) == (1, [])
    assert state.tables.jobs[3].failures == 1, "a restore uses no retry"


def test_functions_work_with_the_largest_numbers_of_an_incarnation() -> None:
    state = restored(f"{SKIP_FACTOR_MAX - 1:x}", CLOCK_MAX_MS - 1)
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"new"])]))
    new = state.next_job_id - 1
    called = LinkedGroup(SPEC, [b"1"])
    for job_id, attempt in assigned(state, 3, new).items():
        worker_id, wait = state.tables.jobs[job_id].worker_id, attempt * 1_000_000
        asked = Question("ok?", b"{}")
        moves = [
            Await(job_id, attempt, 1, Wait(wait + 1, b'"ok"'), asked),
            Await(job_id, attempt, 2, Wait(wait + 2, b'"sent"', 9)),
            Save(job_id, attempt, 3, Record(b'"sent"', WAIT_TIMED_OUT), wait + 2),
            Call(job_id, attempt, 4, Wait(wait + 3, b'"called"'), [called]),
            Await(job_id, attempt, 5, Wait(wait + 4, b'"left"')),
            Close(job_id, attempt, 6, wait + 4),
        ]
        assert tell(state, AdvanceFunctions(worker_id, [*moves])) == [PerJobCodes([0] * len(moves))]
        state = snapshot.load([dump(state)])
        question = state.tables.functions.by_job[job_id].waits[0].question
        assert tell(state, AnswerQuestion(question, b"true", "ann")) == [DONE]


def test_an_incarnation_begins_only_once() -> None:
    state = restored("01")
    assert initial_commands(state, "02", NOW_MS) == []
    before = state.next_job_id, state.versions_from
    assert tell(state, c.BeginLife(1, 1)) == [DONE]  # from a leader that did not know yet
    assert tell(state, BeginFencedLife(1, 1, 1, 1)) == [DONE]
    assert before == (state.next_job_id, state.versions_from)


def test_a_restore_raises_an_old_backup_to_the_oldest_served_level() -> None:
    state = snapshot.load([backup()])
    prepare_restored_state(state)
    assert (state.level, state.awaits_incarnation) == (OLDEST_SERVED_LEVEL, True)


def test_a_cluster_that_was_never_restored_counts_from_one() -> None:
    state = State()
    assert initial_commands(state, "01", NOW_MS) == []
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"])]), put(b"first"))
    assert assigned(state, 1) == {1: 1}
    assert state.tables.schedules["s"].version == 1


def test_a_deleted_schedules_version_does_not_match_its_successor() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_5), put(b"mine"), put(b"mine, changed"), c.DeleteSchedule("s"))
    (made,) = tell(state, put(b"somebody else's"))
    assert made == ScheduleVersioned("s", 3)
    assert tell(state, put(b"mine", 1), put(b"mine", 2)) == [Rejected.STALE_VERSION] * 2
    assert snapshot.load([dump(state)]).first_version == 3
    tell(state, calendar("de"), calendar("de"), c.DeleteCalendar("de"), calendar("de"))
    assert tell(state, calendar("de", 3), calendar("de", 5)) == [Rejected.STALE_VERSION, DONE]


def tokens(state: State) -> tuple[int, int]:
    """The next fencing token of a lock, and the next attempt number of a job from the backup."""
    locked, _ = tell(state, AcquireLock("db", "ann", 1_000), ReleaseLock("db", "ann"))
    attempt = assigned(state, 1)[1]
    tell(state, c.ReleaseJobs(0, [1], [attempt]))
    assert locked.fence < 2**53, "JavaScript would round it"
    assert attempt < 2**31, "the worker protocol would refuse it"
    return locked.fence, attempt


def are_larger(later: tuple[int, int], earlier: tuple[int, int]) -> bool:
    return later[0] > earlier[0] and later[1] > earlier[1]


@pytest.mark.parametrize("seed", range(3))
def test_tokens_grow_through_any_sequence_of_restores(seed: int) -> None:
    rng, clock_ms = random.Random(seed), NOW_MS
    legacy = snapshot.load([backup()])  # Releases before level 12 restored it with `BeginLife`.
    mark_restored(legacy)
    factor = rng.randint(1, SKIP_FACTOR_MAX)
    begin = c.BeginLife(factor * ID_SKIP_UNIT, factor * COUNT_SKIP_UNIT)
    assert tell(legacy, c.RaiseLevel(LEVEL_11), begin) == [DONE, DONE]
    backups, last = [backup(), dump(legacy)], tokens(legacy)
    for _ in range(12):
        clock_ms += rng.choice((5_000, MINUTE_MS, YEAR_MS))
        state = restored(rng.randbytes(8).hex(), clock_ms, rng.choice(backups))
        for _ in range(3):
            backups.append(dump(state))
            earlier, last = last, tokens(state)
            assert are_larger(last, earlier)


@pytest.mark.parametrize("clock_ms", [0, 5_000, NOW_MS - 9 * YEAR_MS, NOW_MS - MINUTE_MS, 1 << 52])
def test_tokens_keep_growing_when_a_restore_has_a_wrong_clock(clock_ms: int) -> None:
    old = restored("01", NOW_MS)
    taken = dump(old)
    last = [tokens(old) for _ in range(5)][-1]
    state = restored("02", clock_ms, taken)
    assert are_larger(tokens(state), last)
    assert are_larger(tokens(restored("03", NOW_MS + YEAR_MS, taken)), tokens(state))


def test_tokens_grow_between_restores_of_a_backup_that_is_ahead_of_the_clock() -> None:
    ahead = restored("01", NOW_MS + 50 * YEAR_MS)
    taken, last = dump(ahead), tokens(ahead)
    for life, clock_ms in (("ff", NOW_MS), ("02", NOW_MS + 5 * MINUTE_MS)):
        earlier, last = last, tokens(restored(life, clock_ms, taken))
        assert are_larger(last, earlier)


def test_an_owner_from_the_backup_gets_a_new_token_when_it_acquires_again() -> None:
    old = restored("01", NOW_MS)
    (held,) = tell(old, AcquireLock("db", "ann", 1_000))
    state = restored("02", NOW_MS + MINUTE_MS, dump(old))
    _, lost = tell(old, ReleaseLock("db", "ann"), AcquireLock("db", "bob", 1_000))
    (renewed,) = tell(state, RenewLock("db", "ann", 1_000))
    assert renewed.fence == held.fence, "a renewal must not overtake who had the lock meanwhile"
    again, repeated = tell(state, *[AcquireLock("db", "ann", 1_000)] * 2)
    assert repeated.fence == again.fence > lost.fence


def test_locks_of_a_restored_cluster_leave_job_ids_alone() -> None:
    state = restored("01", NOW_MS)
    before = state.next_job_id
    assert tokens(state)[0] == NOW_MS * 1000
    assert state.next_job_id == before < 10**12
