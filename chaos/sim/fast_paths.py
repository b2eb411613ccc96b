"""Compares the fast paths with the plain paths, and counts which fast paths a run takes.

Two runs of one seed, with fast paths on and off, write different logs, because the leader assigns
jobs in other entries. Their digests therefore cannot be compared, and each run must satisfy the
checkers on its own. One log, however, must have the same outcome both ways. So every run also
applies its log to a `Twin`, which is an extra replica with the opposite setting.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from itertools import zip_longest
from typing import Any
from unittest.mock import patch

from chaos.sim.checkers import INVARIANTS_EVERY, Checker
from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.schedules.launch_fast_path import FastPathLauncher
from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.fast_connections.fast_result_waits import JobLongPolls
from cluster.api.fast_connections.validated_options_cache import ValidatedOptionsCache
from cluster.api.workers import durable_step_frames
from cluster.consensus.raft_protocol import RaftCore
from cluster.history.job_rows_to_records import to_history_record
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.storage import (
    attempt_start,
    bulk_fast_paths,
    create_delay_discard,
)
from cluster.machine.reducers.limits import assignment_checks
from cluster.machine.state import State
from cluster.machine.stored.jobs.storage import blocks, slices
from cluster.machine.stored.jobs.storage.snapshot_columns import job_columns
from cluster.machine.stored.jobs.storage.table import single_jobs
from cluster.raft_state import RaftState
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

# A function, given by its owner and name, and a test of its result that shows a path was taken.
Probe = tuple[object, str, Callable[[Any], object]]
# The fast paths of docs/understand/architecture.md, each with a probe for each of its cases.
PATHS: dict[str, dict[str, Probe]] = {
    "blocks and slices": {
        "blocks": (create_delay_discard, "create", lambda made: len(single_jobs(made)) < len(made)),
        "slices": (blocks.Block, "start_together", bool),
    },
    "bulk operations": {
        "share limit checks": (assignment_checks._Admission, "_share", lambda _: True),
        "complete slices": (bulk_fast_paths, "_complete_slices", bool),
        "complete rows": (bulk_fast_paths, "_complete_rows", bool),
        "cancel blocks": (bulk_fast_paths.cancel, "attempt", bool),
        "cancel rows": (bulk_fast_paths.cancel_rows, "attempt", bool),
        "restore blocks": (bulk_fast_paths.restore, "attempt", bool),
        "restore rows": (bulk_fast_paths.restore_rows, "attempt", bool),
    },
    "immediate dispatch": {
        "assign batches": (ImmediateDispatch, "assign_groups", bool),
        "assign single jobs": (ImmediateDispatch, "assign_single_jobs", bool),
        "assign next jobs": (ImmediateDispatch, "assign_successors", bool),
        "assign runs": (ImmediateDispatch, "assign_scheduled_run", bool),
    },
    "deferred successes": {"defer successes": (Proposer, "_defer", bool)},
    "schedule launch": {"launch promptly": (FastPathLauncher, "_decided", bool)},
    "fast connections": {
        "submit": (Acceptor, "try_submit", bool),
        "wait": (JobLongPolls, "try_wait", bool),
    },
    "cached plans": {"read with a plan": (ValidatedOptionsCache, "check", bool)},
    "step frames": {"save steps": (durable_step_frames, "_numbers", any)},
    "short runs of Raft": {
        "one message": (RaftCore, "try_fast_path", bool),
        "acknowledge without a run": (RaftCore, "note", bool),
        "defer entries": (RaftCore, "_may_defer", bool),
    },
}
PROBES = {name: probe for cases in PATHS.values() for name, probe in cases.items()}
IN_TWIN = ContextVar("in_twin", default=False)  # Only the paths that nodes take are counted.
THRESHOLDS = (
    (blocks, "BLOCK_JOBS_MIN"), (slices, "SLICE_JOBS_MIN"),
    (bulk_fast_paths, "BULK_JOBS_MIN"), (attempt_start, "SHARE_JOBS_MIN"),
)  # fmt: skip
NODE_COMPARED_EVERY = 50  # entries; the log of a split is short
JOB_SECTIONS = (b"\x92\xa4jobs", b"\x92\xa6blocks")  # How their snapshot records begin.


@contextmanager
def counting(taken: Counter[str], probes: dict[str, Probe] = PROBES) -> Iterator[None]:
    """Count in `taken` how often each case of a fast path is taken."""

    def counted(name: str, function: Any, was_taken: Callable[[Any], object]) -> Any:
        def call(*arguments: Any) -> Any:
            result = function(*arguments)
            if was_taken(result) and not IN_TWIN.get():
                taken[name] += 1
            return result

        return call

    with ExitStack() as stack:
        for name, (owner, attribute, was_taken) in probes.items():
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
        found.append((job.spec_row.spec, columns))
    return found


def outcome(effects: Effects) -> tuple[object, ...]:
    """Return what workers and the history learn from an entry."""
    ended = [to_history_record(each, 0) for each in effects.jobs_finished]
    return (
        [(job.id, job.attempt, job.worker_id, job.payload) for job in effects.jobs_assigned],
        sorted(ended, key=lambda record: record.job_id),
    )


class Twin:
    """A replica with the opposite setting. It must have the same digest, assignments and history
    records as a node after every entry, and the same `contents` at intervals."""

    def __init__(self, state: State, node_is_fast: bool, fail: Callable[[str], None]) -> None:
        self._state, self._fail = state, fail
        if node_is_fast:
            state.switch_off_fast_paths()

    def follow(self, entry: bytes, index: int, state: State, effects: Effects) -> None:
        """Apply an entry that has given a node this state and these effects."""
        token = IN_TWIN.set(True)
        _, own = apply(self._state, decode_batch(entry))
        IN_TWIN.reset(token)
        if self._state.digest != state.digest or outcome(own) != outcome(effects):
            self._fail(f"entry {index} has another outcome on the fast paths than on the plain")
        # Pruning soon hides a difference, and only some digests count this table.
        if [*self._state.tables.starts.rows()] != [*state.tables.starts.rows()]:
            self._fail(f"entry {index} leaves other rate limiters on the fast paths")

    def compare(self, state: State) -> None:
        invariants.check_invariants(self._state)
        for own, other in zip_longest(contents(self._state), contents(state)):
            if own != other:
                self._fail(f"fast paths change the state: {other!r} != {own!r}")
                break


class BothWays(Checker):
    """Runs one twin for a world with a single ideal log."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        state = State()
        state.level = HIGHEST_LEVEL
        state.tables.order_idle_queues()
        self._twin = Twin(state, world.fast_paths, world.fail)

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        self._twin.follow(self._world.ledger.entries[index - 1], index, node.raft.state, effects)
        if index % INVARIANTS_EVERY == 0:
            self._twin.compare(node.raft.state)

    def at_end(self) -> None:
        for node in self._world.nodes.values():
            if node.raft.applied_index == self._world.front:
                self._twin.compare(node.raft.state)


class _NodeTwin:
    """Runs a twin beside one node, and replaces the twin when the node loads a snapshot."""

    def __init__(self, raft: RaftState, fail: Callable[[str], None]) -> None:
        self._raft, self._fail = raft, fail
        self._copy(raft.state)
        raft.on_restored(self._copy)
        raft.on_effects(self._on_effects)
        raft.on_entry(self._on_entry)

    def _copy(self, state: State) -> None:
        copy = snapshot.load(snapshot.dump(state))
        copy.data_folder = state.data_folder
        self._twin = Twin(copy, self._raft._fast_paths, self._fail)

    def _on_effects(self, effects: Effects, index: int) -> None:
        self._effects = effects

    def _on_entry(self, index: int, digest: int, entry: bytes) -> None:
        self._twin.follow(entry, index, self._raft.state, self._effects)
        if index % NODE_COMPARED_EVERY == 0:
            self._twin.compare(self._raft.state)


@contextmanager
def twin_for_each_node(fail: Callable[[str], None]) -> Iterator[None]:
    """Give a twin to every node that starts, for worlds whose nodes have logs of their own."""
    build = RaftState.__init__

    def build_with_twin(raft: RaftState, *arguments: Any, **options: Any) -> None:
        build(raft, *arguments, **options)
        _NodeTwin(raft, fail)

    with patch.object(RaftState, "__init__", build_with_twin):
        yield
