"""Tests that a machine with blocks behaves exactly like one without them."""

import os
import struct
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from golden_logs import GOLDEN, LOGS, runs_of
from hypothesis import HealthCheck, given, settings
from machine_moves import batch_of
from machine_replicas import Script, book, dump
from machine_scripts import scripts
from snapshot_records import record, records

from chaos.ready_rows import ready_rows
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot, views
from cluster.machine.commands import encode_batch
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage import blocks, slices
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.storage.snapshot_columns import BlockEntry
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.views import JobFilter
from tests import nightly
from tests.machine_driver import apply_batch

EXAMPLES = int(os.environ.get("MACHINE_EXAMPLES", nightly.size(60, 150)))
NEVER = 1 << 40
MAIL = JobSpec("mail")
WORKER = c.RegisterWorker(WorkerSpec("host", 4, ("*",), ("mail",)))


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", 2)


def tell(state: State, *commands: c.Command, now_ms: int = 1_000) -> Effects:
    return apply_batch(state, *commands, now_ms=now_ms).effects


def submit(count: int, at_ms: int = 0, **bounds: int) -> c.SubmitJobs:
    payloads = [b"%d" % n for n in range(count)]
    return c.SubmitJobs([c.JobGroup(MAIL, payloads, at_ms, **bounds)])


def facts(state: State, effects: Effects) -> Any:
    """Returns a batch's effects, sorted where their order does not matter."""

    def still_ready() -> Iterator[tuple[int, int, int]]:
        for job in ready_rows(effects):
            if job.state == lifecycle.READY:
                yield job.id, job.attempt, job.run_at_ms

    return (
        sorted(still_ready()),
        [(j.worker_id, j.id, j.attempt, j.payload) for j in effects.jobs_assigned],
        sorted((f.job.id, f.job.state, f.job.attempt, f.job.payload, f.finished_ms,
                f.error_type, f.output or b"") for f in effects.jobs_finished),
        effects.jobs_stopped, sorted(effects.jobs_overdue), effects.jobs_retrying,
        effects.schedules_due, effects.workers_left, effects.jobs_stopping,
    )  # fmt: skip


def shown(state: State) -> Any:
    """Returns everything that the views show of the jobs."""
    pages = [
        views.jobs(state, JobFilter(status, queue), before_id, 7)
        for status in ("", "pending", "running")
        for queue in ("", "slow")
        for before_id in (0, 9)
    ]
    return (
        pages,
        [views.job(state, job_id) for job_id in sorted(state.tables.jobs)],
        views.queues(state),
        views.jobs_by_status(state),
        len(state.timers.wheel) == 0,
    )


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    derandomize="MACHINE_EXAMPLES" not in os.environ,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(script=scripts)
def test_a_machine_without_blocks_has_the_same_results_and_views(
    monkeypatch: pytest.MonkeyPatch, script: Script
) -> None:
    with_blocks, without, loaded = State(), State(), State()
    for step, moves in script:
        entry = encode_batch(batch_of(without, step, moves))
        monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", NEVER)
        results, effects = book(without, entry)
        monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", 2)
        expected = facts(without, effects)
        for state in (with_blocks, loaded):
            answer, told = book(state, entry)
            assert answer == results
            assert facts(state, told) == expected
            assert state.digest == without.digest
            assert shown(state) == shown(without)
            invariants.check_invariants(state)
        loaded = snapshot.load([dump(loaded)])
    assert not without.tables.jobs.blocks
    assert dump(loaded) == dump(with_blocks)


NEWEST_LOGS_FIRST = sorted(LOGS, key=lambda name: -int(name.removeprefix("level-").lstrip("v")))


@pytest.mark.parametrize("name", nightly.first(1, NEWEST_LOGS_FIRST))
def test_golden_logs_and_snapshots_lead_to_the_same_with_blocks(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    runs = [(dump(State()), entries) for entries in runs_of(name)]
    # The first run imports no jobs, whose ids are free only in the state of their own run.
    runs.append(((GOLDEN / f"{name}.snapshot").read_bytes(), runs[0][1]))
    for start, entries in runs:
        states = []
        for jobs_min in (2, NEVER):
            monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", jobs_min)
            state = snapshot.load([start])
            for number, entry in enumerate(entries, 1):
                book(state, entry)
                if number % nightly.size(10, 1) == 0 or number == len(entries):
                    invariants.check_invariants(state)
            states.append(state)
        assert states[0].digest == states[1].digest
        assert shown(states[0]) == shown(states[1])


def block_entries(state: State) -> tuple[list[bytes], list[BlockEntry]]:
    """Returns a snapshot's records, with b"" in place of the blocks, and the decoded blocks."""
    others, found = [], []
    for section, data in records(dump(state)):
        if section == "blocks":
            found += msgspec.msgpack.decode(data[4:], type=tuple[str, list[BlockEntry]])[1]
        others.append(data if section != "blocks" else b"")
    return others, found


def test_a_long_submission_is_split_into_blocks_and_large_jobs_get_rows() -> None:
    state = State()
    tell(state, submit(2_501))
    assert [block.live for block in state.tables.jobs.blocks.values()] == [1_000, 1_000, 501]
    kilobytes = c.JobGroup(MAIL, [b"x" * 1_024] * 600)
    tell(state, c.SubmitJobs([kilobytes, c.JobGroup(MAIL, [b"x" * 200_000] * 3)]))
    held = [block for block in state.tables.jobs.blocks.values() if block.id > 2_501]
    assert [block.live for block in held] == [256, 256, 88]
    assert max(len(block.payloads) for block in held) <= blocks.BLOCK_BYTES_MAX
    assert list(state.tables.jobs.rows) == [3_102, 3_103, 3_104]


def test_a_nearly_empty_block_frees_the_payloads_of_removed_jobs() -> None:
    state = State()
    tell(state, c.SubmitJobs([c.JobGroup(MAIL, [b"x" * 100] * 999 + [b"last"])]))
    tell(state, c.CancelJobs(list(range(1, 999))))
    (block,) = state.tables.jobs.blocks.values()
    assert len(block.payloads) <= 104 * slices.PACK_FACTOR
    assert [job.payload for job in state.tables.jobs.values()] == [b"x" * 100, b"last"]
    tell(state, c.CancelJobs([999, 1_000]))
    assert not state.tables.jobs
    assert not state.tables.jobs.blocks


def test_a_block_becomes_due_as_a_whole_and_its_jobs_can_be_assigned_singly() -> None:
    state = State()
    tell(state, WORKER, submit(1_000, at_ms=5_000), submit(1_000, at_ms=5_000))
    assert len(state.timers.wheel) == 2
    tell(state, c.CancelJobs([7, 1_500]))
    effects = tell(state, now_ms=5_000)
    assert [(entry.id, type(entry)) for entry in effects.jobs_ready] == [(1, Block), (1_001, Block)]
    assert len(list(ready_rows(effects))) == 1_998
    effects = tell(state, c.AssignJobs(1, [6, 8, 9, 1_999, 3, 6]), now_ms=5_001)
    jobs = effects.jobs_assigned
    assert [job.payload for job in jobs] == [b"5", b"7", b"8", b"998", b"2"]
    assert {job.timer for job in jobs} == {jobs[0].timer}


def test_jobs_leave_a_block_in_one_run_also_when_the_newest_come_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs, leave = list[int](), Block.leave

    def counted(block: Block, ids: list[int]) -> list[Job]:
        runs.append(len(ids))
        return leave(block, ids)

    monkeypatch.setattr(Block, "leave", counted)
    state = State()
    tell(state, submit(500, at_ms=5_000))
    wanted = JobFilter("pending")
    ids = views.list_job_ids(state, wanted, 0, 100)
    assert views.still_matching(state, ids or [], wanted) == [*range(500, 400, -1)]
    assert not list(state.tables.jobs.all_rows())
    rows = state.mutable_jobs(ids or [])
    assert [row.id for row in rows if row is not None] == ids
    assert runs == [100]
    assert len(state.timers.wheel) == 2


def test_viewing_a_job_of_a_block_creates_no_row() -> None:
    state = State()
    tell(state, submit(3, expires_at_ms=9_000, deadline_ms=10_000))
    shown = views.job(state, 2)
    assert shown is not None
    assert (shown.payload, shown.expires_at_ms, shown.deadline_ms) == (b"1", 9_000, 10_000)
    assert views.job(state, 4) is None
    assert not list(state.tables.jobs.all_rows())


def test_a_blocks_expiry_and_deadline_apply_to_each_job() -> None:
    state = State()
    tell(state, WORKER, submit(4, expires_at_ms=9_000), submit(4, deadline_ms=9_000))
    tell(state, c.AssignJobs(1, [2, 6]))
    effects = tell(state, now_ms=9_000)
    assert [end.job.id for end in effects.jobs_finished] == [1, 3, 4, 5, 7, 8]
    assert effects.jobs_overdue == [(6, 1)]
    assert sorted(state.tables.jobs) == [2, 6]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("id", 0), ("id", 4), ("spec", 1), ("spec", -1), ("state", 10),
        ("ends", b"\0"), ("ends", 0), ("ends", 2), ("ends", struct.pack("<4I", 0, 2, 1, 3)),
        ("ends", struct.pack("<4I", 1, 1, 2, 3)), ("ends", b""), ("gone", b"\1\1\1"),
        ("gone", b"\0\2\0"), ("gone", b"\0"), ("run_at_ms", 1 << 63),
    ],
)  # fmt: skip
def test_an_inconsistent_block_in_a_snapshot_is_refused(field: str, value: object) -> None:
    state = State()
    tell(state, submit(3, at_ms=5_000))
    others, (entry,) = block_entries(state)
    setattr(entry, field, value)
    parts = [data or record("blocks", [entry]) for data in others]
    with pytest.raises(ValueError, match="snapshot"):
        snapshot.load(parts)


def test_a_job_in_two_places_is_refused() -> None:
    state = State()
    tell(state, submit(3), submit(1))
    others, (entry,) = block_entries(state)
    with pytest.raises(ValueError, match="overlap"):
        snapshot.load([data or record("blocks", [entry, entry]) for data in others])
    entry.id = 2  # the row's id is 4
    with pytest.raises(ValueError, match="in a block"):
        snapshot.load([data or record("blocks", [entry]) for data in others])
