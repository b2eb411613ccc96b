"""Tests that long work on the state machine yields to the event loop and gives the same result."""

from collections.abc import Iterator

import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.apply import TIMERS_PER_YIELD, apply, apply_batch_in_steps
from cluster.machine.base.command_results import PerJobCodes, Rejected, Result, Submitted
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import JOBS_PER_DELIVERY, Effects, EffectSubscribers
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.incremental_entry_decoding import LARGE_BYTES, decode_in_steps
from cluster.machine.reducers.dead_letters.retry_and_purge import LETTERS_PER_YIELD
from cluster.machine.reducers.jobs.submit_and_cancel import (
    CANCELLATIONS_PER_YIELD,
    CREATIONS_PER_YIELD,
)
from cluster.machine.reducers.locks.grants import LOCKS_PER_YIELD
from cluster.machine.reducers.locks.handover import JOBS_PER_YIELD
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs
from cluster.machine.stored.jobs.rows import Dependency, JobKey, JobSpec, KeySet, LinkedGroup
from cluster.machine.stored.locks.commands import AcquireLock
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import CancelWorkflow, RetryWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, Wait
from cluster.timerwheel import CASCADED_PER_YIELD

COUNT = 2_000
SPEC = JobSpec("mail")
UNLIKE = c.SubmitJobs(
    [c.JobGroup(JobSpec("ab"[n % 2]), [b"x" * 200], expires_at_ms=9_000) for n in range(COUNT)]
)
KEYED = c.SubmitJobs(
    [c.JobGroup(SPEC, [b"{}"] * COUNT, unique_keys=[f"k{n % 1_500}" for n in range(COUNT)])]
)
ALIKE = c.SubmitJobs([c.JobGroup(SPEC, [b"{}"] * COUNT, expires_at_ms=9_000)])


def steps_of(state: State, batch: c.Batch) -> Iterator[tuple[list[Result], Effects] | None]:
    """Yields None each time that the state machine yields, and finally the result of `apply`."""
    work: Yielding[tuple[list[Result], Effects]] = apply_batch_in_steps(state, batch)
    while True:
        try:
            next(work)
        except StopIteration as done:
            invariants.check_invariants(state)
            yield done.value
            return
        yield None


@pytest.mark.parametrize("command", [UNLIKE, KEYED])
def test_a_large_submission_yields(command: c.SubmitJobs) -> None:
    stepped, plain = State(), State()
    *turns, answer = steps_of(stepped, c.Batch(1, 1_000, [command]))
    assert len(turns) >= COUNT // CREATIONS_PER_YIELD - 1
    results, effects = apply(plain, c.Batch(1, 1_000, [command]))
    assert answer is not None
    assert answer[0] == results
    assert len(answer[1].jobs_ready) == len(effects.jobs_ready)
    assert dump(stepped) == dump(plain)


VALUES = [f"v{n}" for n in range(COUNT)]
SETS = [KeySet((JobKey("customer", value, 2),)) for value in VALUES]


@pytest.mark.parametrize(
    ("before", "command"),
    [
        (ALIKE, KeyColumns(("api", "customer"), [VALUES, VALUES])),
        (UNLIKE, KeyColumns(("customer",), [VALUES])),
        (ALIKE, KeyJobs(SETS, list(range(1, COUNT + 1)))),
        (None, c.SubmitLinked([LinkedGroup(SPEC, [b"{}"], locks=(value,)) for value in VALUES])),
    ],
)
def test_keys_and_locks_of_thousands_of_jobs_are_applied_with_yields(
    before: c.Command | None, command: c.Command
) -> None:
    first = [] if before is None else [before]
    ready = [c.RaiseLevel(HIGHEST_LEVEL)]
    alone, stepped, plain = State(), State(), State()
    for state in (alone, stepped, plain):
        apply(state, c.Batch(1, 1_000, ready))
    without = [*steps_of(alone, c.Batch(1, 1_000, [before or UNLIKE]))]
    *turns, _ = steps_of(stepped, c.Batch(1, 1_000, [*first, command]))
    assert len(turns) > len(without)
    apply(plain, c.Batch(1, 1_000, [*first, command]))
    assert dump(stepped) == dump(plain)


def test_expiring_thousands_of_jobs_yields() -> None:
    state = State()
    apply(state, c.Batch(1, 1_000, [ALIKE, UNLIKE]))
    *turns, answer = steps_of(state, c.Batch(1, 9_000, []))
    assert len(turns) == 2 * COUNT // TIMERS_PER_YIELD - 1
    assert answer is not None
    assert len(answer[1].jobs_withdrawn) == len(state.tables.dead) == 2 * COUNT


def test_cancelling_thousands_of_jobs_yields() -> None:
    for jobs in (ALIKE, UNLIKE):
        stepped, plain = State(), State()
        for state in (stepped, plain):
            apply(state, c.Batch(1, 1_000, [jobs]))
        cancelled = c.CancelJobs([*range(1, COUNT + 2), 1])
        *turns, answer = steps_of(stepped, c.Batch(1, 1_000, [cancelled]))
        assert len(turns) == COUNT // CANCELLATIONS_PER_YIELD
        results, _ = apply(plain, c.Batch(1, 1_000, [cancelled]))
        assert answer is not None
        assert answer[0] == results
        assert dump(stepped) == dump(plain)


def test_thousands_of_finished_jobs_reach_listeners_in_parts_with_yields() -> None:
    state, listeners, count = State(), EffectSubscribers(), 2 * JOBS_PER_DELIVERY + 1
    listeners.add(print, ())
    listeners.add(repr, ("jobs_finished", "jobs_ready"), in_parts=True)
    apply(state, c.Batch(1, 1_000, [c.SubmitJobs([c.JobGroup(SPEC, [b""] * count)])]))
    few, many = c.CancelJobs([1]), c.CancelJobs([*range(2, count + 1)])
    _, effects = apply(state, c.Batch(1, 1_000, [few]))
    ((concerned, told),) = filter(None, listeners.deliveries(effects, at_once=True))
    assert ([each.listener for each in concerned], told) == ([print, repr], effects)
    _, effects = apply(state, c.Batch(1, 1_000, [many]))
    turns = [*listeners.deliveries(effects, at_once=True)]
    assert turns[::2] == [None] * (len(turns) // 2)
    (first, whole), *others = filter(None, turns)
    assert (first[0].listener, whole) == (print, effects)
    assert max(len(part.jobs_finished) for _, part in others) <= JOBS_PER_DELIVERY
    assert [end for _, part in others for end in part.jobs_finished] == [*effects.jobs_finished]
    assert [job for _, part in others for job in part.jobs_withdrawn] == effects.jobs_withdrawn


def test_a_listener_for_leaders_is_skipped_while_the_node_follows() -> None:
    listeners = EffectSubscribers()
    listeners.add(print, (), leader_only=True)
    listeners.add(repr, ())
    _, effects = apply(State(), c.Batch(1, 1_000, []))
    for is_leader, expected in (False, [repr]), (True, [print, repr]), (False, [repr]):
        deliveries = listeners.deliveries(effects, at_once=True, is_leader=is_leader)
        ((subscriptions, _),) = filter(None, deliveries)
        assert [each.listener for each in subscriptions] == expected


def test_firing_thousands_of_timers_within_one_second_yields() -> None:
    """The timers have different due times, but start out in the same slot of the timer wheel."""
    state, count = State(), 2 * CASCADED_PER_YIELD
    apply(state, c.Batch(1, 1, []))
    each = [c.JobGroup(SPEC, [b"{}"], run_at_ms=70_000 + n % 1_000) for n in range(count)]
    apply(state, c.Batch(1, 1, [c.SubmitJobs(each)]))
    *turns, _ = steps_of(state, c.Batch(1, 69_999, []))
    assert len(turns) == count // CASCADED_PER_YIELD  # the timers only cascade; none fires
    *turns, answer = steps_of(state, c.Batch(1, 71_000, []))
    assert len(turns) >= count // TIMERS_PER_YIELD
    assert answer is not None
    moments = [job.run_at_ms for job in answer[1].jobs_ready]
    assert len(moments) == count
    assert moments == sorted(moments)


def test_thousands_of_schedules_that_are_due_together_yield() -> None:
    state = State()
    schedules = [c.PutSchedule(f"s{n}", SPEC, b"", "* * * * *", 0, 60_000) for n in range(COUNT)]
    apply(state, c.Batch(1, 1_000, [*schedules]))
    *turns, answer = steps_of(state, c.Batch(1, 60_000, []))
    assert len(turns) == COUNT // TIMERS_PER_YIELD - 1
    assert answer is not None
    assert len(answer[1].schedules_due) == COUNT


@pytest.mark.parametrize("kind", [c.RetryJobs, c.PurgeDead])
def test_retrying_or_purging_thousands_of_dead_letters_yields(
    kind: type[c.RetryJobs | c.PurgeDead],
) -> None:
    state = State()
    apply(state, c.Batch(1, 1_000, [ALIKE]))
    apply(state, c.Batch(1, 9_000, []))
    *turns, answer = steps_of(state, c.Batch(1, 9_000, [kind([*range(1, COUNT + 1)])]))
    assert len(turns) == COUNT // LETTERS_PER_YIELD - 1
    assert answer is not None
    assert answer[0] == [PerJobCodes([0] * COUNT)]
    assert not state.tables.dead


FOLLOWING = StepPlan("then", SPEC, (b"1",), (), (Edge(0, "ended"),))
WAITING = StepPlan("wait", SPEC, (b"",), wait=Wait(until_ms=61_000))


@pytest.mark.parametrize("first", [StepPlan("job", SPEC, (b"1",)), WAITING])
def test_advancing_thousands_of_workflows_yields(first: StepPlan) -> None:
    """The first steps are either jobs that time out or waits that end at the same time."""
    state = State()
    flow = SubmitWorkflow("flow", (first, FOLLOWING), timeout_ms=60_000)
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL), *[flow] * COUNT]))
    *turns, answer = steps_of(state, c.Batch(1, 62_000, []))
    assert len(turns) >= COUNT // 100 - 1
    assert answer is not None
    assert len(answer[1].jobs_ready) == COUNT


def test_a_workflow_of_many_steps_and_items_yields() -> None:
    state = State()
    items = b"[%b]" % b",".join([b"1"] * 100)
    steps = [StepPlan(f"s{n}", SPEC, (b"", b""), (MAP_ITEM_REF,), items=items) for n in range(200)]
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL)]))
    for command in (SubmitWorkflow("fan", tuple(steps)), CancelWorkflow(1), RetryWorkflow(1)):
        *turns, answer = steps_of(state, c.Batch(1, 1_000, [command]))
        assert len(turns) >= 2 * len(steps) - 1 or type(command) is CancelWorkflow
        assert answer is not None
        assert not isinstance(answer[0][0], Rejected)
    assert len(state.tables.jobs) == len(steps) * 100


def test_an_entry_with_hundreds_of_commands_yields() -> None:
    state = State()
    waiting = [AcquireLock("door", f"o{n}", 1_000, 60_000) for n in range(900)]
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL)]))
    *turns, answer = steps_of(state, c.Batch(1, 1_000, [*waiting]))
    assert len(turns) >= 20
    assert answer is not None
    assert len(state.tables.locks.by_name["door"].queue) == 899


def test_a_new_leader_extends_thousands_of_locks_in_steps() -> None:
    state = State()
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL)]))
    apply(state, c.Batch(1, 1_000, [AcquireLock(value, "me", 60_000) for value in VALUES]))
    *turns, _ = steps_of(state, c.Batch(2, 31_000, []))
    assert len(turns) == COUNT // LOCKS_PER_YIELD
    held = state.tables.locks.by_name.values()
    assert {row.holders[0].expires_ms for row in held} == {91_000}


def test_unblocking_thousands_of_dependents_yields() -> None:
    state = State()
    worker = c.RegisterWorker(WorkerSpec("host", 4, ("*",), ()))
    later = [LinkedGroup(SPEC, [b"{}"], depends_on=(Dependency(1),)) for _ in range(COUNT)]
    first = c.SubmitJobs([c.JobGroup(SPEC, [b"{}"])])
    before = [c.RaiseLevel(HIGHEST_LEVEL), worker, first, c.SubmitLinked(later)]
    apply(state, c.Batch(1, 1_000, [*before, c.AssignJobs(1, [1])]))
    *turns, answer = steps_of(state, c.Batch(1, 1_000, [c.CompleteJobs(1, [1], [1])]))
    assert len(turns) >= COUNT // 100
    assert answer is not None
    assert len(answer[1].jobs_ready) == COUNT


def test_releasing_thousands_of_locks_yields() -> None:
    state = State()
    worker = c.RegisterWorker(WorkerSpec("host", COUNT, ("*",), ()))
    two = [LinkedGroup(SPEC, [b"{}"] * 2, locks=(value,)) for value in VALUES]
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL), worker, c.SubmitLinked(two)]))
    firsts = [job.id for job in state.tables.jobs.values() if job.state == lifecycle.READY]
    apply(state, c.Batch(1, 1_000, [c.AssignJobs(1, firsts)]))
    *turns, answer = steps_of(state, c.Batch(1, 1_000, [c.CompleteJobs(1, firsts, [1] * COUNT)]))
    assert len(turns) >= 2 * COUNT // JOBS_PER_YIELD - 1  # to release the locks and to grant them
    assert answer is not None
    assert len(answer[1].jobs_ready) == COUNT


def decoded(data: bytes) -> tuple[int, c.Batch]:
    """Returns the number of yields during decoding, and the batch."""
    work, turns = decode_in_steps(data), 0
    while True:
        try:
            next(work)
        except StopIteration as done:
            return turns, done.value
        turns += 1


def test_a_large_entry_is_decoded_in_steps() -> None:
    batch = c.Batch(3, 1_000, [UNLIKE, KEYED, c.CancelJobs([1])], 2)
    data = c.encode_batch(batch)
    assert len(data) > LARGE_BYTES
    turns, found = decoded(data)
    assert turns == 5
    assert found == batch
    linked = c.SubmitLinked([LinkedGroup(SPEC, [b"x" * 200], locks=(value,)) for value in VALUES])
    mixed = c.SubmitMixed([c.MixedGroup(SPEC, [b"x" * 99] * 2, priorities=b"\1\2")] * COUNT)
    for command in (linked, mixed):
        batch = c.Batch(3, 1_000, [command])
        assert decoded(c.encode_batch(batch)) == (5, batch)
    small = c.encode_batch(c.Batch(3, 1_000, [KEYED]))
    assert decoded(small) == (0, c.decode_batch(small))


def test_a_large_submission_that_breaks_the_rules_is_refused_as_a_whole() -> None:
    broken = c.JobGroup(SPEC, [b"{}"], run_at_ms=-1)
    command = c.SubmitJobs([*UNLIKE.groups, broken])
    data = c.encode_batch(c.Batch(1, 1_000, [command, ALIKE]))
    _, batch = decoded(data)
    assert batch == c.decode_batch(data)
    results, _ = apply(State(), batch)
    assert results == [Rejected.UNDECODABLE, Submitted(1, COUNT)]
