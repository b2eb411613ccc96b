"""The import of whatever random commands have created in a log that a failover discarded."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from machine_failover import copy_of, entry_of, lose_batches, random_batch
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.apply import apply
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Leave, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record
from cluster.machine.stored.imports.commands import Item, StoredJob
from cluster.machine.stored.jobs.commands import SubmitLinked
from cluster.machine.stored.jobs.rows import Callback, JobSpec, LinkedGroup
from cluster.machine.stored.locks.commands import AcquireLock
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.recovery import command_kinds
from cluster.recovery.report import list_losses
from cluster.recovery.stored_items import import_commands, signal_commands, stored_items
from cluster.recovery.tail import Tail
from tests.nightly import size


def test_every_command_declares_what_a_recovery_does_with_it() -> None:
    declared = Counter([*command_kinds.RECOVERED, *command_kinds.REPORTED, *command_kinds.ROUTINE])
    names = {command.__name__ for command in c.COMMANDS}
    assert not (wrong := sorted(name for name in names if declared[name] != 1)), (
        f"add {wrong} to exactly one of RECOVERED, REPORTED and ROUTINE in "
        "cluster/recovery/command_kinds.py"
    )
    assert not declared.keys() - names, "these commands do not exist"


def tell(state: State, command: c.Command) -> Any:
    return apply(state, c.decode_batch(entry_of(state, command)))[0][0]


def new_state() -> State:
    state = State()
    apply(state, c.Batch(1, 1_000, [c.RaiseLevel(HIGHEST_LEVEL)]))
    return state


def import_all(state: State, tail: Tail, items: list[Item]) -> list[int | str]:
    return [each for part in import_commands(tail, items) for each in tell(state, part).outcomes]


def stored(state: State, job_id: int) -> object:
    tables, job = state.tables, state.tables.jobs[job_id]
    keys, locks = tables.job_keys.jobs.get(job_id), tables.lock_queues.get(job_id)
    return (
        (job.spec_row.spec, bytes(job.payload), job.created_ms, job.attempt, job.failures),
        (keys and keys.keys, locks and locks.locks, tables.job_notes.of(job_id)),
        (tables.checkpoints.find(job_id), tables.mailboxes.by_job.get(job_id)),
    )


def check_seed(seed: int) -> int:
    rng, state = Random(seed), new_state()
    for _ in range(rng.choice((0, 20))):
        apply(state, random_batch(state, rng))
    tail = lose_batches(state, rng, 50)
    tell(state, failover_command(state, 0))
    for _ in range(rng.choice((0, 20))):
        apply(state, random_batch(state, rng))
    items = stored_items(tail, with_finished=seed % 4 == 0)
    listed = {int(job["job_id"]) for job in list_losses(tail, items, 0)["jobs"]}
    assert {i for i in tail.state.tables.jobs if i >= tail.first_id} <= listed
    for command in signal_commands(tail):
        tell(state, command)
    apply(state, c.Batch(state.epoch, state.now_ms, [], state.setbacks))  # fires the due timers
    newer = {i for i in state.tables.jobs if i >= tail.first_id}

    outcomes = import_all(state, tail, items)
    check_invariants(state)
    assert all(i in state.tables.jobs for i in newer), "the import has ended newer work"
    done = [item for item, each in zip(items, outcomes, strict=True) if isinstance(each, int)]
    for job_id in [item.origin.id for item in done if isinstance(item, StoredJob)]:
        if job_id in state.tables.jobs and job_id in tail.state.tables.jobs:
            assert stored(state, job_id) == stored(tail.state, job_id)
    for flow_id in {*tail.workflows} & {*state.tables.workflows.by_id} if seed % 4 else ():
        new, old = (each.tables.workflows.results for each in (state, tail.state))
        assert [*new.pages_of(flow_id)] == [*old.pages_of(flow_id)]

    replica = copy_of(state)
    for _ in range(20):
        entry = c.encode_batch(random_batch(state, rng))
        assert apply(state, c.decode_batch(entry))[0] == apply(replica, c.decode_batch(entry))[0]
    check_invariants(state)
    submitted = state.totals.submitted
    assert import_all(state, tail, done) == [each for each in outcomes if isinstance(each, int)]
    assert state.totals.submitted == submitted
    return len(done)


def test_lost_work_is_imported_once_and_as_it_was_stored() -> None:
    assert sum(map(check_seed, range(size(40, 300)))) > 400


def lose_one_job(state: State, queue: str = "default") -> tuple[Tail, list[Item]]:
    tail = Tail(copy_of(state))
    tail.apply(c.Batch(1, state.now_ms, [c.SubmitJobs([c.JobGroup(JobSpec("t", queue), [b"1"])])]))
    tell(state, failover_command(state, 0))
    return tail, stored_items(tail, with_finished=False)


@pytest.mark.parametrize(("later_ms", "outcome"), [(-1, 1), (5_000, "too_old")])
def test_a_job_is_not_imported_again_when_its_receipt_expires(later_ms: int, outcome: Any) -> None:
    state = new_state()
    tail, items = lose_one_job(state)
    assert import_all(state, tail, items) == [1]
    apply(state, c.Batch(1, state.now_ms + receipts.KEPT_MS + later_ms, [c.CancelJobs([1])]))
    assert (import_all(state, tail, items), len(state.tables.jobs)) == ([outcome], 0)


def test_an_import_that_a_second_failover_loses_is_recovered_from_either_log() -> None:
    state = new_state()
    first, items = lose_one_job(state)
    second = Tail(copy_of(state))
    second.apply(c.decode_batch(entry_of(state, *import_commands(first, items))))
    tell(state, failover_command(state, 0))
    assert import_all(state, second, stored_items(second, with_finished=False)) == [1]
    assert (import_all(state, first, items), state.totals.submitted) == ([1], 1)


@pytest.mark.parametrize("has_started", [False, True])
def test_a_job_that_runs_again_under_another_id_is_reported(has_started: bool) -> None:
    state = new_state()
    follow_up = Callback(JobSpec("charge", "default"))
    tell(state, SubmitLinked([LinkedGroup(JobSpec("t", "default"), [b"1"], on_success=follow_up)]))
    tell(state, c.RegisterWorker(WorkerSpec("w", 2, ("default",), ("t", "charge"), {}, 10_000)))
    tail = Tail(copy_of(state))
    commands: list[c.Command] = [c.AssignJobs(1, [1]), c.CompleteJobs(1, [1], [1], [b"1"])]
    for command in [*commands, c.AssignJobs(1, [2])] if has_started else commands:
        tail.apply(c.Batch(1, state.now_ms, [command]))
    charge = list_losses(tail, stored_items(tail, with_finished=False), 0)["jobs"][-1]
    assert (charge["name"], charge["action"]) == ("charge", "recreated")
    assert ("reason" in charge) == has_started


def test_a_failed_job_that_is_imported_twice_has_one_dead_letter() -> None:
    state = new_state()
    tail = Tail(copy_of(state))
    spec = WorkerSpec("w", 1, ("default",), ("t",), {})
    jobs = c.SubmitJobs([c.JobGroup(JobSpec("t", max_retries=0), [b"1"])])
    failure = c.FailJobs(1, [c.JobFailure(1, 1, "E", "", 0)])
    tail.apply(
        c.Batch(1, state.now_ms, [c.RegisterWorker(spec), jobs, c.AssignJobs(1, [1]), failure])
    )
    tell(state, failover_command(state, 0))
    (item,) = stored_items(tail, with_finished=False)
    assert isinstance(item, StoredJob)
    for each in (item, replace(item, is_rerun=True)):
        assert import_all(state, tail, [each]) == [1]
    assert [*state.tables.dead] == [1]


@pytest.mark.parametrize("is_taken", [False, True])
@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_function_gets_its_lock_back_if_it_is_free(is_suspended: bool, is_taken: bool) -> None:
    state = new_state()
    tell(state, c.RegisterWorker(WorkerSpec("w", 2, ("default",), ("t",), {}, 10_000)))
    tail = Tail(copy_of(state))
    moves: list[Any] = [Save(1, 1, 1, Record(b'"read"', COMPLETED, b"0"))]
    if is_suspended:
        moves.append(Leave(1, 1, 2, 0, state.now_ms + 60_000))
    group = LinkedGroup(JobSpec("t", "default"), [b"1", b"2"], locks=("account",))
    for command in SubmitLinked([group]), c.AssignJobs(1, [1]), AdvanceFunctions(1, moves):
        tail.apply(c.Batch(1, state.now_ms, [command]))
    tell(state, failover_command(state, 0))
    if is_taken:
        tell(state, AcquireLock("account", "program", 30_000))
    assert import_all(state, tail, stored_items(tail, with_finished=False)) == [1, 2]
    check_invariants(state)
    [holder] = state.tables.locks.by_name["account"].holders
    assert holder.owner == ("program" if is_taken else "job 1")
