"""A leader duty that keeps the item results of finished workflows within a share of the disk, and
keeps finished workflows from filling the memory.

It evicts whole workflows, so that a run has its results for as long as it can be retried.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals.proposer import Proposer
from cluster.clock import Clock
from cluster.machine.jobs import lifecycle
from cluster.machine.workflows.commands import EvictWorkflows
from cluster.machine.workflows.table import WorkflowTable
from cluster.raft_state import RaftState
from cluster.vitals import Vitals

CHECK_SECONDS, SHORT_CHECK_SECONDS = 60, 5  # The second applies while the memory is short.
STEP_BYTES = 2_000  # of memory, with its plan
MEMORY_DIVISOR = 32  # Finished workflows may keep this part of a full node's memory.
READ_MS = 60_000  # A client has this long to read how a run has ended.
DISK_DIVISOR = 4
RETAINED_BYTES_MAX = 1 << 30  # Every snapshot has to write them.


def runs_to_evict(table: WorkflowTable, budget: int, now_ms: int) -> list[int]:
    """Choose the runs whose item results exceed the budget for the disk."""
    return _excess_runs(table, table.results.bytes_by_workflow, budget, now_ms)


def runs_to_evict_for_memory(table: WorkflowTable, limit: int, now_ms: int) -> list[int]:
    """Choose half of the finished runs, because finished work must not stop new work."""
    sizes = {run.id: len(run.steps) * STEP_BYTES for run in table.by_id.values() if run.ended_ms}
    budget = max(sum(sizes.values()) // 2, limit // MEMORY_DIVISOR)
    return _excess_runs(table, sizes, budget, now_ms)


def _excess_runs(
    table: WorkflowTable, sizes: Mapping[int, int], budget: int, now_ms: int
) -> list[int]:
    """Choose the oldest runs of the tenant that keeps the most, and its failed runs last."""
    if sum(sizes.values()) <= budget:
        return []
    runs = [table.by_id[each] for each in sizes if each not in table.held]
    runs.sort(key=lambda run: (run.state == lifecycle.FAILED, run.ended_ms), reverse=True)
    used, ids_by_owner, evicted = Counter[str](), dict[str, list[int]](), list[int]()
    for run in runs:
        if not 0 < run.ended_ms <= now_ms - READ_MS:
            continue
        if sizes[run.id] > budget:  # It would displace all the others, and still not fit.
            evicted.append(run.id)
        else:
            used[run.owner] += sizes[run.id]
            ids_by_owner.setdefault(run.owner, []).append(run.id)
    while used.total() > budget:
        owner = max(used, key=used.__getitem__)
        evicted.append(ids_by_owner[owner].pop())
        used[owner] -= sizes[evicted[-1]]
    return evicted


class ItemResultEvictor(Actor):
    name = "item_results"

    def __init__(self, raft: RaftState, proposer: Proposer, clock: Clock, vitals: Vitals) -> None:
        super().__init__()
        self._raft, self._proposer, self._clock = raft, proposer, clock
        self._budgets, self._memory = vitals.budgets, vitals.memory

    async def on_start(self) -> None:
        self._call_in(CHECK_SECONDS, self.tell, None)

    async def receive(self, message: None) -> None:
        share = self._budgets.work_bytes // DISK_DIVISOR // self._budgets.disk_demand(1, 1)
        table, budget = self._raft.state.tables.workflows, min(share, RETAINED_BYTES_MAX)
        memory, now_ms = self._memory, self._clock.now_ms()
        ids = runs_to_evict(table, budget, now_ms)
        if not ids and (memory.is_exhausted or memory.is_critical):
            ids = runs_to_evict_for_memory(table, memory.limit, now_ms)
        if ids:
            with suppress(NotLeader, OutcomeUnknown, Overloaded):
                await self._proposer.propose(EvictWorkflows(tuple(ids)))
        self._call_in(SHORT_CHECK_SECONDS if memory.is_warned else CHECK_SECONDS, self.tell, None)
