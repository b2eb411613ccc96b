"""Helpers for tests that apply bulk actions to the state machine and undo them."""

from typing import Any

from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine.base.command_results import CreatedId, UndoResult
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.undo.job_restoration import is_dry_run_reliable, predict_unrestorable
from cluster.machine.state import State
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch, reloaded


def tell(state: State, *commands: c.Command, later_ms: int = 1) -> list[Any]:
    """Applies a batch and returns its results. Checks the invariants and a snapshot round trip."""
    results, _ = apply_batch(state, *commands, after_ms=later_ms)
    assert dump(reloaded(state)) == dump(state)
    return results


def begun() -> State:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    return state


def opened(state: State) -> int:
    (result,) = tell(state, BeginUndo("cancel", "ann"))
    assert isinstance(result, CreatedId)
    return result.number


def undo_all(state: State, undo_id: int, *completed: int) -> dict[int, int]:
    """Undoes all pages. Returns each job's result: 0, or the code of its rejection."""
    codes: dict[int, int] = {}
    pages = state.tables.undo_log.restorable_pages(undo_id)
    warned = {
        i for page in pages if is_dry_run_reliable(pages) for i in predict_unrestorable(state, page)
    }
    for _ in range(2):  # Some jobs can only be restored after others.
        pages = state.tables.undo_log.restorable_pages(undo_id)
        for page in pages:
            (result,) = tell(state, Undo(undo_id, page.number, [*completed]), later_ms=0)
            assert isinstance(result, UndoResult)
            codes.update(zip(result.job_ids, result.codes, strict=True))
    assert all(codes[job_id] for job_id in warned), "a dry run names jobs that come back"
    return codes
