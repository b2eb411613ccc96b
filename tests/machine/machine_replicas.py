"""Builds replicas that must agree: a live one, one from the log and one from snapshots."""

from collections.abc import Sequence
from typing import Any

from machine_moves import batch_of
from machine_values import Move

from chaos.ready_rows import ready_rows
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.record_types import FinishedJob
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Result
from cluster.machine.commands import decode_batch, encode_batch
from cluster.machine.effects import Effects, Finished
from cluster.machine.state import State

Script = Sequence[tuple[int, Sequence[Move]]]


def dump(state: State) -> bytes:
    return b"".join(snapshot.dump(state))


def written(finished: Sequence[Finished]) -> list[FinishedJob]:
    """Returns the rows that the history would store for these finished jobs."""
    ended = FinishedBatch.of([(1, finished)])
    if not len(ended):
        return []
    rows = Chunk.decode(
        *chunk_codec.compress_chunk(chunk_codec.encode(ended.values(0, len(ended)), len(ended)))
    )
    return [*map(rows.row, range(len(ended)))]


def facts(effects: Effects) -> tuple[Any, ...]:
    """Returns the effects in comparable form, with the rows' values instead of the rows."""

    def ids(jobs: Sequence[Any]) -> list[tuple[int, int, int]]:
        return [(job.id, job.attempt, job.run_at_ms) for job in jobs]

    return (
        ids(list(ready_rows(effects))),
        ids(effects.jobs_withdrawn),
        [(job.worker_id, job.id, job.attempt, job.run_at_ms) for job in effects.jobs_assigned],
        [
            (f.job.id, f.job.state, f.job.attempt, f.finished_ms, f.output, f.error_type, f.log)
            for f in effects.jobs_finished
        ],
        [(f.job.id, f.job.state, f.job.attempt, f.finished_ms) for f in effects.jobs_undone],
        [(at, f.job.id, f.finished_ms, f.error_type) for at, f in effects.jobs_dead_again],
        effects.jobs_stopped,
        effects.jobs_overdue,
        effects.jobs_retrying,
        effects.schedules_due,
        effects.workers_changed,
        effects.workers_left,
        effects.jobs_stopping,
        effects.schedule_events,
        effects.schedule_lags_ms,
        effects.calendars_changed,
    )


def book(state: State, encoded: bytes) -> tuple[list[Result], Effects]:
    return apply(state, decode_batch(encoded))


def live(script: Script) -> tuple[State, list[bytes]]:
    """Runs a script and checks the invariants after every batch. Returns the state and its log."""
    state, log = State(), []
    for step, moves in script:
        encoded = encode_batch(batch_of(state, step, moves))
        log.append(encoded)
        book(state, encoded)
        invariants.check_invariants(state)
    return state, log


def replay(log: Sequence[bytes]) -> State:
    state = State()
    for encoded in log:
        book(state, encoded)
    return state


def goes_on_from_snapshots(log: Sequence[bytes], restart_at: set[int]) -> State:
    """Applies the log to two replicas that must agree, and restores one at `restart_at`."""
    state, twin = State(), State()
    for position, encoded in enumerate(log):
        if position in restart_at:
            dumped = dump(state)
            twin = snapshot.load([dumped])
            invariants.check_invariants(twin)
            assert dump(twin) == dumped
        results, effects = book(state, encoded)
        twin_results, twin_effects = book(twin, encoded)
        assert results == twin_results
        assert facts(effects) == facts(twin_effects)
        assert state.digest == twin.digest
    return twin


def garbled(batch: bytes, at: int, value: int) -> bytes:
    """Returns the batch with one byte replaced."""
    at %= len(batch)
    return batch[:at] + bytes([value]) + batch[at + 1 :]
