"""Compares the fast paths with the plain paths, and counts which fast paths a run takes.

Two runs of one seed, with fast paths on and off, write different logs, because the leader assigns
jobs in other entries. Their digests therefore cannot be compared, and each run must satisfy the
checkers on its own. One log, however, must have the same outcome both ways. So every run also
applies its log to an extra replica with the opposite setting.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import zip_longest
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from chaos.sim.checkers import INVARIANTS_EVERY, Checker
from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch
from cluster.actors.schedules.launch_fast_path import PromptLauncher
from cluster.history.job_rows_to_records import record_of
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.jobs import assign_and_complete
from cluster.machine.jobs.storage import blocks, bulk_fast_paths, slices
from cluster.machine.jobs.storage.snapshot_columns import job_columns
from cluster.machine.jobs.storage.table import single_jobs
from cluster.machine.state import State

if TYPE_CHECKING:
    from chaos.sim.node import SimNode
    from chaos.sim.world import World

# For each fast path: a function, and a test of its result that shows that the path was taken.
PATHS: dict[str, tuple[object, str, Callable[[Any], object]]] = {
    "blocks": (bulk_fast_paths, "create", lambda made: len(single_jobs(made)) < len(made)),
    "slices": (blocks.Block, "start_together", bool),
    "complete slices": (bulk_fast_paths, "_complete_slices", bool),
    "complete rows": (bulk_fast_paths, "_complete_rows", bool),
    "cancel blocks": (bulk_fast_paths, "cancel", bool),
    "cancel rows": (bulk_fast_paths, "cancel_rows", bool),
    "restore blocks": (bulk_fast_paths, "restore", bool),
    "restore rows": (bulk_fast_paths, "restore_rows", bool),
    "assign batches": (ImmediateDispatch, "parts", bool),
    "assign single jobs": (ImmediateDispatch, "parts_of_singles", bool),
    "assign next jobs": (ImmediateDispatch, "next_parts", bool),
    "assign runs": (ImmediateDispatch, "parts_of_run", bool),
    "launch promptly": (PromptLauncher, "_decided", bool),
}
THRESHOLDS = (
    (blocks, "BLOCK_JOBS_MIN"), (slices, "SLICE_JOBS_MIN"),
    (bulk_fast_paths, "BULK_JOBS_MIN"), (assign_and_complete, "BULK_JOBS_MIN"),
)  # fmt: skip
JOB_SECTIONS = (b"\x92\xa4jobs", b"\x92\xa6blocks")  # How their snapshot records begin.


@contextmanager
def counting(taken: Counter[str], paths: dict[str, Any] = PATHS) -> Iterator[None]:
    """Count in `taken` how often each of the paths is taken."""

    def counted(name: str, function: Any, was_taken: Callable[[Any], object]) -> Any:
        def call(*arguments: Any) -> Any:
            result = function(*arguments)
            if was_taken(result):
                taken[name] += 1
            return result

        return call

    with ExitStack() as stack:
        for name, (owner, attribute, was_taken) in paths.items():
            wrapped = counted(name, getattr(owner, attribute), was_taken)
            stack.enter_context(patch.object(owner, attribute, wrapped))
        yield


@contextmanager
def low_thresholds() -> Iterator[None]:
    """Let two jobs take the bulk paths, because simulated submissions and workers are small."""
    with ExitStack() as stack:
        for module, name in THRESHOLDS:
            stack.enter_context(patch.object(module, name, 2))
        yield


def contents(state: State) -> list[object]:
    """Return the whole state in a form that does not depend on how its jobs are stored: the
    snapshot's other records, and every job in id order. Timers show in later entries."""
    found: list[object] = [e for e in snapshot.dump(state) if not e.startswith(JOB_SECTIONS, 4)]
    for job_id in sorted(state.tables.jobs):
        job = state.tables.jobs[job_id]
        columns = job_columns([job], [0])
        columns.timers = 0
        found.append((job.kind.spec, columns))
    return found


def outcome(effects: Effects) -> tuple[object, ...]:
    """Return what workers and the history learn from an entry."""
    ended = [record_of(each, 0) for each in effects.jobs_finished]
    return (
        [(job.id, job.attempt, job.worker_id, job.payload) for job in effects.jobs_assigned],
        sorted(ended, key=lambda record: record.job_id),
    )


class BothWays(Checker):
    """A replica with the opposite setting has the same digest, assignments and history records
    after every entry, and the same `contents` at intervals and at the end."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._state = State()
        self._state.level = HIGHEST_LEVEL
        self._state.tables.order_idle_queues()
        if world.fast_paths:
            self._state.switch_off_fast_paths()

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        world, taken = self._world, self._world.taken
        before = {} if world.fast_paths else dict(taken)
        _, own = apply(self._state, decode_batch(world.ledger.entries[index - 1]))
        if not world.fast_paths:  # Only the nodes' paths count.
            taken.clear()
            taken.update(before)
        if self._state.digest != node.raft.state.digest or outcome(own) != outcome(effects):
            world.fail(f"entry {index} has another outcome on the fast paths than on the plain")
        elif index % INVARIANTS_EVERY == 0:
            self._compare(node)

    def at_end(self) -> None:
        for node in self._world.nodes.values():
            if node.raft.applied_index == self._world.front:
                self._compare(node)

    def _compare(self, node: SimNode) -> None:
        invariants.check(self._state)
        for own, other in zip_longest(contents(self._state), contents(node.raft.state)):
            if own != other:
                self._world.fail(f"fast paths change the state of {node.id}: {other!r} != {own!r}")
                break
