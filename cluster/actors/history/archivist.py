"""Writes finished jobs to this node's own history, on every node, leader or not.

Only hands them over as they are; the history's own thread does the rest. The log may be truncated
only behind what the history vouches for, so nothing finished is ever in neither place. When a
snapshot has taken the place of entries that were never applied here, the history is told so.

What deleted tenants left there is taken out. The audit trail names them, also to a node that was
away or ended meanwhile.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cluster.history import History, HistoryError, PastEvent
from cluster.history.entry_rows import rows_of_entry
from cluster.history.schedule_runs import SEQ_BITS
from cluster.machine import views
from cluster.machine.effects import Effects
from cluster.machine.model import ScheduleEvent
from cluster.machine.schedules.chronicle import LAUNCHES
from cluster.machine.state import State
from cluster.raft_state import RaftState

CREWS_S = 60.0  # a moment for all workers that come or go together


class Archivist:
    """Feeds the history from effects."""

    def __init__(self, raft: RaftState, history: History) -> None:
        self._raft = raft
        self._history = history
        self._restored_ms: int | None = None  # the time in a snapshot that nothing followed yet
        self._audited = 0  # the last change of which is known whether it deleted a tenant
        self._counts_workers = False  # soon
        self._erasing: set[asyncio.Task[None]] = set()
        raft.on_effects(self._on_effects)
        raft.on_restored(self._on_restored)
        raft.before_truncation(self._before_truncation)

    def settle(self) -> None:
        """Tells the history where the log goes on behind a snapshot, once that is known."""
        if self._restored_ms is not None and self._raft.applied_index:
            self._skip_to(self._raft.applied_index)

    def _on_restored(self, state: State) -> None:
        self._restored_ms = state.now_ms
        # The state is in place before consensus says which entry it is of.
        asyncio.get_running_loop().call_soon(self.settle)

    def _skip_to(self, index: int) -> None:
        assert self._restored_ms is not None
        self._history.skip_to(index, self._restored_ms)
        self._restored_ms = None
        self._erase_tenants(index)

    def _erase_tenants(self, index: int) -> None:
        """Those that were deleted since the last look."""
        audit = views.audit(self._raft.state)
        for entry in audit.after(self._audited):
            if tenant := entry.deleted_tenant:
                self._history.hide(index, tenant, entry.at_ms)
                task = asyncio.create_task(self._erase(index, tenant, entry.at_ms))
                self._erasing.add(task)
                task.add_done_callback(self._erasing.discard)
        self._audited = next((entry.number for entry in audit.newest(0, 1)), 0)

    async def _erase(self, index: int, tenant: str, until_ms: int) -> None:
        with suppress(HistoryError):  # it is closed, or cannot be written: the next start does it
            await self._history.erase(index, tenant, until_ms)

    async def _before_truncation(self, index: int) -> None:
        self.settle()
        await self._history.flushed(index)

    def _on_effects(self, effects: Effects, index: int) -> None:
        if self._restored_ms is not None:
            self._skip_to(index - 1)  # what lies between is not the machine's
        if effects.functions_ended:  # first, as the jobs have them written
            self._history.functions.add(effects.functions_ended, self._raft.state.now_ms)
        for at, finished in rows_of_entry(effects, index):
            self._history.add(at, finished)
        if effects.schedule_events:
            self._record_events(effects.schedule_events, index)
        if effects.workers_changed or effects.workers_left:
            self.count_workers_soon()
        if effects.limits_changed:  # that of a tenant is, when it is deleted
            self._erase_tenants(index)

    def count_workers_soon(self) -> None:
        """Others come or go with them."""
        if not self._counts_workers:
            self._counts_workers = True
            asyncio.get_running_loop().call_later(CREWS_S, self._count_workers)

    def _count_workers(self) -> None:
        self._counts_workers = False
        state = self._raft.state
        self._history.crews.add(state.now_ms, state.tables.workers.force.by_queues())

    def _record_events(self, told: list[tuple[str, ScheduleEvent]], index: int) -> None:
        """What befell schedules; their launches are known from the jobs themselves."""
        events = [
            PastEvent(
                index << SEQ_BITS | place, schedule_id, event.at_ms, event.kind, event.nominal_ms,
                event.last_ms, event.count, event.reason, event.job_id,
            )
            for place, (schedule_id, event) in enumerate(told)
            if event.kind not in LAUNCHES
        ]  # fmt: skip
        if events:
            self._history.add_schedule_events(index, events)
