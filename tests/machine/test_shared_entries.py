"""Any sequence of commands gives the same reads whether the commands share a log entry or not."""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from machine_moves import KINDS, apart, batch_of
from machine_replicas import book
from machine_values import NUMBER_MAX, Move
from msgspec.structs import astuple, replace

from cluster.history import hourly_and_daily_totals
from cluster.history.job_rows_to_records import EntryRows, FinishedBatch, rows_of_entry
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine import commands as c
from cluster.machine import views
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import AssignNext
from cluster.machine.stored.jobs.rows import JobSpec, LinkedGroup
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from tests import nightly

Commands = list[c.Command]

# These commands refer to their entry by design: they assign the jobs that it created.
OF_THEIR_ENTRY = (c.AssignNew, c.AssignRun, AssignNext, c.SetTimeBack)


class Node:
    """A state machine with its history, which it writes after a random number of entries."""

    def __init__(self, path: Path, seed: int = 0) -> None:
        self.state, self.store = State(), HistoryDatabase(path)
        self._index, self._lots, self._rng = 0, list[EntryRows](), random.Random(seed)
        worker = WorkerSpec("w", 99, ("*",), ())
        self.apply([c.RaiseLevel(HIGHEST_LEVEL), c.RegisterWorker(worker)], 1)

    def apply(self, commands: Commands, now_ms: int) -> list[Any]:
        results, self._effects = book(self.state, c.encode_batch(c.Batch(1, now_ms, commands)))
        self._index += 1
        self._lots += rows_of_entry(self._effects, self._index)
        if self._rng.random() < 0.3:
            self._write()
        return results

    def fire_timers(self, now_ms: int) -> bool:
        """Fires the due timers, and returns whether there were any."""
        self.apply([], now_ms)
        return any(astuple(self._effects))

    def _write(self) -> None:
        self.store.write(FinishedBatch.of(self._lots), self._index, durable=False)
        self._lots = []

    def reads(self) -> dict[str, Any]:
        self._write()
        state, store = self.state, self.store
        jobs: dict[int, Any] = {i: views.job(state, i) for i in range(1, state.next_job_id)}
        past = {i: store.find(i) for i, view in jobs.items() if view is None}
        listed, _ = store.page(HistoryQuery(), state.next_job_id, 10_000)
        counts = Counter[tuple[str, str]]()
        for step in hourly_and_daily_totals.TotalsAggregator(store.db, store.chunk).steps():
            for (_, key), total in step[2].items() if step else ():
                counts[key.kind, key.status] += total.jobs
        return {
            "live": jobs,
            "finished": {i: replace(row, index=0) for i, row in past.items() if row is not None},
            "listed": [(row.job_id, row.status) for row in listed if row.job_id in past],
            "totals": {key: count for key, count in counts.items() if count},
        }


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Node]:
    with closing((node := Node(tmp_path / "alone.sqlite")).store):
        yield node


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Node]:
    with closing((node := Node(tmp_path / "shared.sqlite")).store):
        yield node


def lifecycle_move(state: State, rng: random.Random) -> Commands:
    """A command that ends one of a few jobs, or brings one back."""
    tables, undo_id = state.tables, state.next_job_id
    moves: list[Commands] = []
    if len(tables.jobs) + len(tables.dead) < 2:
        moves.append([c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"] * rng.choice((1, 1, 20)))])])
    for job in [*tables.jobs.values()][:2]:
        moves.append([BeginUndo("cancel"), c.CancelJobs([job.id], f"no {undo_id}", undo_id)])
        if job.state == lifecycle.READY:
            moves += [[c.AssignJobs(1, [job.id])]] * 2
        else:
            failure = c.JobFailure(job.id, job.attempt, "E", f"broke {undo_id}", 0)
            moves += [[c.FailJobs(1, [failure])]] * 3
            moves.append([c.CompleteJobs(1, [job.id], [job.attempt])])
    if len(tables.jobs) > 2:
        moves.append([BeginUndo("cancel"), c.CancelJobs([*tables.jobs], "all", undo_id)])
    for job_id in [*tables.dead][:2]:
        moves += [[BeginUndo("retry"), c.RetryJobs([job_id], undo_id=undo_id)]] * 3
        moves.append([BeginUndo("purge"), c.PurgeDead([job_id], undo_id)])
    log = tables.undo_log
    pages = [page for undo_id in log.pages for page in log.restorable_pages(undo_id)]
    moves += [[Undo(page.undo_id, page.number)] for page in pages[-2:]] * 2
    return rng.choice(moves)


def any_move(state: State, rng: random.Random) -> Commands:
    move = Move(rng.randrange(len(KINDS)), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
    commands = batch_of(state, 0, [move]).commands
    return [each for each in commands if not isinstance(each, OF_THEIR_ENTRY)]


@pytest.mark.parametrize("seed", nightly.first(3, range(8)))
@pytest.mark.parametrize("move", [lifecycle_move, any_move])
def test_reads_do_not_depend_on_how_commands_share_entries(
    alone: Node, shared: Node, move: Any, seed: int
) -> None:
    rng, now_ms = random.Random(seed), 1
    for _ in range(15):
        now_ms += rng.choice((0, 1, 700))
        entry: Commands = []
        alone.fire_timers(now_ms)
        for _ in range(rng.randint(1, 20)):
            for commands in apart(move(alone.state, rng)):
                alone.apply(commands, now_ms)
                entry += commands
            if alone.fire_timers(now_ms):
                break  # a timer that is due fires between entries, never between commands
        shared.apply(entry, now_ms)
        shared.fire_timers(now_ms)
        assert shared.reads() == alone.reads()


def test_a_job_that_fails_is_retried_and_is_cancelled_in_one_entry(shared: Node) -> None:
    shared.apply([c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"])]), c.AssignJobs(1, [1])], 2)
    fail = c.FailJobs(1, [c.JobFailure(1, 1, "E", "broke", 0)])
    shared.apply([fail, c.RetryJobs([1]), c.CancelJobs([1])], 3)
    reads = shared.reads()
    assert reads["finished"][1].status == "cancelled"
    assert reads["totals"] == {("task", "failed"): 1, ("task", "cancelled"): 1}


def test_a_purged_dead_letter_reads_as_failed_after_a_retry_and_a_cancel_were_undone(
    alone: Node,
) -> None:
    group = LinkedGroup(JobSpec("work"), [b"1"], locks=("tape",))
    fail = c.FailJobs(1, [c.JobFailure(1, 1, "E", "broke", 0)])
    for command in (c.SubmitLinked([group]), c.AssignJobs(1, [1]), fail):
        alone.apply([command], 2)
    retry, cancel = (each.number for each in alone.apply([BeginUndo("a"), BeginUndo("b")], 3))
    alone.apply([c.RetryJobs([1], undo_id=retry)], 4)
    alone.apply([c.CancelJobs([1], "", cancel)], 5)
    for command in (Undo(cancel, 0), Undo(retry, 0), c.PurgeDead([1])):
        alone.apply([command], 6)
    reads = alone.reads()
    row = reads["finished"][1]
    assert (row.status, row.error_type, row.error_message) == ("failed", "E", "broke")
    assert (row.finished_ms, b"tape" in row.needs) == (2, True)
    assert reads["totals"] == {("task", "failed"): 1}
