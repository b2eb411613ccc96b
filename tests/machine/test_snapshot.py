"""Tests that snapshots load from any chunking, reject damage and keep their records small."""

import functools
import random
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from machine_moves import KINDS, batch_of, pass_time
from machine_replicas import book, dump, garbled
from machine_values import NUMBER_MAX, Move
from snapshot_records import LENGTH, record, records

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.snapshot_record_splitting import RECORD_BYTES_TARGET
from cluster.machine.commands import encode_batch
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import keep_until_expiry
from cluster.machine.snapshot import FORMAT, SECTIONS
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import ChosenGraph, WorkerVersion
from cluster.machine.stored.applications.tables import ChosenGraphs, WorkerVersions
from cluster.machine.stored.audit.rows import Definition, Entry
from cluster.machine.stored.audit.tables import AuditDefinitions, AuditShares
from cluster.machine.stored.cells.rows import Placement
from cluster.machine.stored.cells.tables import Placements
from cluster.machine.stored.durable.rows import FailedTries
from cluster.machine.stored.durable.tables.event_backlogs import DroppedTopics
from cluster.machine.stored.durable.tables.failed_steps import FailedStep, FailedSteps
from cluster.machine.stored.durable.tables.loose_ends import UNCOVERED, LooseEnd
from cluster.machine.stored.durable.tables.streamed_calls import (
    StreamedCall,
    StreamedCalls,
    StreamingCaller,
)
from cluster.machine.stored.erasures.rows import CleanedStore, ScrubRequest
from cluster.machine.stored.erasures.tables import CleanedStores, ScrubRequests
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.jobs.rows import UNIQUE, JobSpec
from cluster.machine.stored.jobs.storage.snapshot_columns import JobColumns
from cluster.machine.stored.jobs.tables.keys import UniqueRecord
from cluster.machine.stored.limits.rows import Limit
from cluster.machine.stored.limits.tables.budgets import Account, BudgetPeriod
from cluster.machine.stored.limits.tables.lowered_limits import ONE_JOB, LoweredLimit
from cluster.machine.stored.locks.rows import Holder, Lock
from cluster.machine.stored.locks.tables.lock_holders import LockHolder
from cluster.machine.stored.locks.tables.shared_locks import SharedLock
from cluster.machine.stored.shards.rows import ShardChange, ShardMap
from cluster.machine.stored.shards.tables import ShardChanges, ShardMaps
from cluster.machine.stored.splits.rows import Split
from cluster.machine.stored.splits.tables import Splits
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from cluster.machine.tables import Tables
from quorate.wire.shards import BUCKETS
from tests import nightly

RARE = (
    *("_access",) * 4, *("_save",) * 3, "_alert", "_assign", "_breaker", "_control",
    "_put_calendar", "_register", "_submit", "send_event", "_cancel",
    *("_submit_linked",) * 2, *("calling",) * 2, *("function",) * 6, *("_assign",) * 2,
)  # fmt: skip
BUSY_SNAPSHOT = Path(__file__).with_name("busy.snapshot")
TRIES = 2_000  # A section that is still empty after this many tries is filled by no move.


def leave_a_job_stopping(state: State) -> None:
    """Cancels a running job, which random moves seldom do without ending its attempt as well."""
    worker_id, job_id = state.next_worker_id, state.next_job_id
    commands: list[c.Command] = [
        c.RegisterWorker(WorkerSpec("slow", 1, ("slow",), ("slow",))),
        c.SubmitJobs([c.JobGroup(JobSpec("slow", "slow"), [b"1"])]),
        c.AssignJobs(worker_id, [job_id]),
        c.CancelJobs([job_id]),
    ]
    book(state, encode_batch(c.Batch(state.epoch, state.now_ms, commands, state.setbacks)))


def keep_an_item_result(state: State) -> None:
    """Completes an item of a fan-out that another step reads, which random moves seldom do."""
    worker_id, job_id, spec = state.next_worker_id, state.next_job_id + 1, JobSpec("item", "items")
    first = StepPlan("a", spec, (b"1",), items=b"[1]")
    commands: list[c.Command] = [
        c.RegisterWorker(WorkerSpec("items", 1, ("items",), ("item",))),
        SubmitWorkflow("fan", (first, StepPlan("b", spec, (b"1",), after=(Edge(0),), each=0))),
        c.AssignJobs(worker_id, [job_id]),
    ]
    book(state, encode_batch(c.Batch(state.epoch, state.now_ms, commands, state.setbacks)))
    done = c.CompleteJobs(worker_id, [job_id], [state.tables.jobs[job_id].attempt], [b"1"])
    book(state, encode_batch(c.Batch(state.epoch, state.now_ms, [done], state.setbacks)))


def fill_side_tables_of_functions(tables: Tables) -> None:
    function_ids = tables.functions.by_job.keys()
    if function_ids and not tables[FailedSteps]:
        tables[FailedSteps].load([FailedStep(max(function_ids), 1, FailedTries((1,), True))])
    live_without_locks = (function_ids - tables.lock_queues.by_job.keys()) & {*tables.jobs}
    if live_without_locks and not tables.lock_holders:
        tables.lock_holders.put(LockHolder(max(live_without_locks), ()))


def add_lingering_lock(state: State) -> None:
    row = SharedLock("lingering", 1, {2: True}, 1, 1, 10**13)
    state.tables.shared_locks.put(row)
    state.tables.locks.put(Lock(row.name, (Holder(row.owner, 1, 0, 0, 1),)))


def search_busy_state() -> bytes:
    """Returns a snapshot with data in every section. A greedy search keeps each random batch that
    fills at least as many sections as it empties."""
    rng, every = random.Random(0), range(len(KINDS))
    names = [maker.__name__ for maker in KINDS]
    rare = [names.index(name) for name in RARE]

    def moves(count: int) -> list[Move]:
        kinds = [rng.choice(rng.choice((every, rare))) for _ in range(count)]
        return [Move(kind, *(rng.randint(0, NUMBER_MAX) for _ in range(4))) for kind in kinds]

    state = State()
    raised = Move(KINDS.index(pass_time), NUMBER_MAX, 0, 0, 0)  # to the highest level
    for step, chosen in [(0, [raised]), *((rng.randint(0, 7), moves(10)) for _ in range(60))]:
        book(state, encode_batch(batch_of(state, step, chosen)))
    keep_an_item_result(state)
    state.tables[AuditShares].keep(Entry(0, 0, "ann (red.k)", "act", ""))  # an evicted entry
    state.tables[AuditDefinitions].keep(Definition(1, b"{}"))
    state.tables[Splits].put(Split(1, "c2", ("red",), ("n:1",), stage="done", cut_ms=1))
    state.tables[ScrubRequests].put(ScrubRequest(1, 1))
    state.tables[CleanedStores].put(CleanedStore("s3://b/outputs", "on", 1))
    state.tables[Placements].put(Placement("green", "home"))
    state.tables[WorkerVersions].put(WorkerVersion(1, "gone@1", "1.0"))
    shards = ShardMap(1, "customer", ("home",), bytes(BUCKETS))
    state.tables[ShardMaps].load([shards])
    state.tables[ShardChanges].load([ShardChange(5, shards)])
    function_id = max(state.tables.functions.by_job)
    streamed = StreamedCall(function_id + 1, b'"answer"', "", (1, 0), 0)
    state.tables[StreamedCalls].put(StreamingCaller(function_id, "default", (streamed,)))
    state.tables.loose_ends.put(LooseEnd(function_id, UNCOVERED, 1, "default", "a", 1, 10**13))
    add_lingering_lock(state)
    state.tables[ChosenGraphs].put(ChosenGraph(max(state.tables.workflows.by_id)))
    state.tables.limits.put(Limit("task", "lowered", concurrency=5, is_adaptive=True))
    state.tables.lowered_limits.put(LoweredLimit("task", "lowered", "", ONE_JOB, 2, 1, 1))
    state.tables.budget_periods.put(BudgetPeriod("d", "UTC", 0, 10**13))
    state.tables.budget_spending.add(Account("customer", "ann", "d", "UTC"), "shop", 5)
    handled = PublishEvent("handled:1", b"1", 10**12, job_ids=[1])
    book(state, encode_batch(c.Batch(state.epoch, state.now_ms, [handled], state.setbacks)))
    state.tables[DroppedTopics].add("handled:0", "", 1)
    keep_until_expiry(state, UNIQUE, "packed", UniqueRecord(1, state.now_ms + 10**12))
    data = dump(state)
    filled = {name for name, _ in records(data)}
    for _ in range(TRIES):
        state = snapshot.load([data])
        book(state, encode_batch(batch_of(state, 0, moves(4))))
        if not state.tables.stopping:
            leave_a_job_stopping(state)
        fill_side_tables_of_functions(state.tables)
        changed = dump(state)
        fills = {name for name, _ in records(changed)}
        if len(fills) >= len(filled):
            data, filled = changed, fills
        if filled == set(SECTIONS):
            return data
    raise AssertionError(f"no move in machine_moves.py fills {set(SECTIONS) - filled}")


@functools.cache
def busy() -> bytes:
    """Returns the stored result of the search, as today's code writes it."""
    return dump(snapshot.load([BUSY_SNAPSHOT.read_bytes()]))


@pytest.mark.parametrize(
    "source", [busy, pytest.param(search_busy_state, marks=pytest.mark.nightly)]
)
def test_the_busy_state_fills_every_section(source: Callable[[], bytes]) -> None:
    """After you add a section, store a new state:
    `PYTHONPATH=. .venv/bin/python tests/machine/test_snapshot.py`."""
    assert {section for section, _ in records(source())} == set(SECTIONS)


@settings(deadline=None, max_examples=50)
@given(sizes=st.lists(st.integers(1, 400), min_size=1, max_size=20))
def test_chunks_may_be_cut_anywhere(sizes: list[int]) -> None:
    data, at = busy(), 0
    chunks: list[bytes] = []
    while at < len(data):
        size = sizes[len(chunks) % len(sizes)]
        chunks.append(data[at : at + size])
        at += size
    restored = snapshot.load([b"", *chunks, b""])
    invariants.check_invariants(restored)
    assert dump(restored) == data


def test_a_truncated_snapshot_is_refused() -> None:
    data = busy()
    for end in [*range(0, len(data), nightly.size(397, 97)), *range(len(data) - 40, len(data))]:
        with pytest.raises(ValueError, match="snapshot"):
            snapshot.load([data[:end]])


@settings(deadline=None, max_examples=nightly.size(60, 300))
@given(at=st.integers(0, 1 << 20), value=st.integers(0, 255))
def test_a_damaged_byte_is_refused_or_harmless(at: int, value: int) -> None:
    """The consensus layer verifies checksums. Here, `load` may raise only ValueError."""
    try:
        restored = snapshot.load([garbled(busy(), at, value)])
    except ValueError:
        return
    dump(restored)


def test_sections_are_read_in_order_and_once() -> None:
    parts = records(busy())
    whole = b"".join(data for _, data in parts)
    header, end = parts[0][1], parts[-1][1]
    no_specs = b"".join(data for section, data in parts if section != "specs")
    for broken in (
        b"",
        end,
        header,
        header + header + end,
        header + end + end,
        whole + header,
        whole + b"\x00",
        b"".join(data for _, data in reversed(parts)),
        no_specs,
        header + record("tomorrow", []) + end,
        header + record("end", "1"),
        header + record("jobs", [1, 2, 3]) + end,
    ):
        with pytest.raises(ValueError, match="snapshot"):
            snapshot.load([broken])


def test_another_format_is_refused() -> None:
    header = msgspec.msgpack.decode(records(dump(State()))[0][1][LENGTH.size :])[1]
    header[0] = FORMAT + 1
    with pytest.raises(ValueError, match=f"format {FORMAT + 1}"):
        snapshot.load([record("header", header) + record("end", FORMAT + 1)])


def test_an_endless_record_is_refused_before_it_is_read() -> None:
    def endless() -> object:
        yield LENGTH.pack((1 << 32) - 1)
        pytest.fail("read on")

    with pytest.raises(ValueError, match="longer than any"):
        snapshot.load(endless())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("ids", [1, 1]),
        ("ids", [1, 77]),
        ("ids", [1]),
        ("specs", 1),
        ("specs", -1),
        ("specs", [0, -1]),
        ("specs", [0]),
        ("states", 21),
        ("states", 3),
        ("states", 10),
        ("payloads", [b""]),
        ("run_at_ms", [1, 2, 3]),
        ("run_at_ms", -(1 << 63)),
        ("timers", [5, 1 << 63]),
        ("extra_at", [0]),
    ],
)
def test_rows_that_do_not_fit_together_are_refused(field: str, value: object) -> None:
    state = State()
    apply(
        state, c.Batch(1, 1_000, [c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"", b""], 5_000)])])
    )
    parts = []
    for section, data in records(dump(state)):
        part = data
        if section == "jobs":
            body = msgspec.msgpack.decode(data[LENGTH.size :], type=tuple[str, JobColumns])[1]
            setattr(body, field, value)
            part = record("jobs", body)
        parts.append(part)
    if field == "run_at_ms" and isinstance(value, int):
        snapshot.load(parts)  # unusual, but a valid number
        return
    with pytest.raises(ValueError, match="snapshot"):
        snapshot.load(parts)


def test_a_worker_that_holds_an_unknown_job_is_refused() -> None:
    state = State()
    apply(state, c.Batch(1, 1_000, [c.RegisterWorker(WorkerSpec("host", 1, ("*",), ()))]))
    state.tables.workers[1].running[9] = 1
    with pytest.raises(ValueError, match="holds job 9, which is not running"):
        snapshot.load([dump(state)])


def test_large_payloads_make_small_records() -> None:
    large = RECORD_BYTES_TARGET * 3 // 4
    state = State()
    payloads = [b"x" * (RECORD_BYTES_TARGET // 4)] * 10 + [b""] * 990
    group = c.JobGroup(JobSpec("mail"), payloads)
    schedule = c.PutSchedule("", JobSpec("mail"), b"x" * large, "", 1_000, 5_000)
    worker = c.RegisterWorker(WorkerSpec("host", 1, ("*",), ()))
    failures = [c.JobFailure(i, 1, "E", "m" * large, 0) for i in (11, 12)]
    apply(state, c.Batch(1, 1_000, [c.SubmitJobs([group]), worker, schedule, schedule]))
    apply(state, c.Batch(1, 1_001, [c.AssignJobs(1, [11, 12]), c.FailJobs(1, failures)]))
    parts = records(dump(state))
    assert max(len(data) for _, data in parts) <= RECORD_BYTES_TARGET + large
    assert len(parts) < 30
    restored = snapshot.load([data for _, data in parts])
    assert dump(restored) == dump(state)


def test_jobs_share_equal_timestamps_in_memory_after_a_restart() -> None:
    state = State()
    for now_ms in (1_000_000, 2_000_000):
        group = c.JobGroup(JobSpec("mail"), [b""] * 3, now_ms + 5_000_000)
        apply(state, c.Batch(1, now_ms, [c.SubmitJobs([group])]))
    jobs = list(snapshot.load([dump(state)]).tables.jobs.values())
    assert len({id(job.created_ms) for job in jobs}) == 2
    assert len({id(job.run_at_ms) for job in jobs}) == 2
    assert len({id(job.timer) for job in jobs}) == 2
    assert len({id(job.spec_row) for job in jobs}) == 1


def test_ten_thousand_jobs_survive_with_order_and_counts() -> None:
    state = State()
    for n in range(50):
        spec = JobSpec(f"task{n % 3}", f"queue{n % 2}", tags=(str(n % 7),))
        group = c.JobGroup(spec, [b"%d" % i for i in range(200)], 0 if n % 2 else 9_000 + n)
        apply(state, c.Batch(1, 1_000 + n, [c.SubmitJobs([group])]))
    apply(state, c.Batch(1, 2_000, [c.CancelJobs(list(range(1, 9_000, 3)))]))
    restored = snapshot.load([dump(state)])
    invariants.check_invariants(restored)
    assert list(restored.tables.jobs) == list(state.tables.jobs)
    assert dump(restored) == dump(state)


if __name__ == "__main__":
    BUSY_SNAPSHOT.write_bytes(search_busy_state())
