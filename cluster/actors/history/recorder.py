"""Writes finished jobs to the local history. Runs on every node.

The history's own thread does the encoding and writing. The log is truncated only up to the entry
that the history has flushed, so a finished job is always in one of the two. If a snapshot replaces
entries that this node never applied, the history records a gap.

The recorder also erases the history of tenants that an earlier release deleted without recording an
erasure. It finds them in the audit trail, so this works even if the node was down during the
deletion. `ErasureFollower` handles other deletions. After a split, each side erases the other's.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from cluster.actors.history.erasure_follower import ErasureFollower
from cluster.history import History, HistoryError, ScheduleEventRecord
from cluster.history.job_rows_to_records import rows_of_entry
from cluster.history.schedule_runs import SEQ_BITS
from cluster.machine import views
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells.directory import own_cell
from cluster.machine.reducers.schedules.recent_history import LAUNCH_KINDS
from cluster.machine.reducers.splits.views import splits
from cluster.machine.state import State
from cluster.machine.stored.schedules.rows import ScheduleEvent
from cluster.raft_state import RaftState

WORKER_COUNT_INTERVAL_S = 60.0  # Worker changes within this time are recorded as one sample.
# For this long, a new cell repeats the erasure at each start. It reads the whole history.
REPEAT_ERASURE_MS = 86_400_000


class HistoryRecorder:
    """Passes finished jobs and schedule events from effects to the history."""

    def __init__(self, raft: RaftState, history: History) -> None:
        self._raft = raft
        self._history = history
        # The time of a restored snapshot, until the history knows of it.
        self._restored_ms: int | None = None
        self._last_audit_number = 0  # The last audit entry that was checked for a tenant deletion.
        self._splits: set[int] = set()  # The splits whose other side is being erased.
        self._is_count_scheduled = False  # Whether a count is scheduled.
        self._erase_tasks: set[asyncio.Task[None]] = set()
        self._erasures = ErasureFollower(history, self._erase_tasks)
        history.on_lag = self._wait_for_writer
        raft.on_effects(self._on_effects)
        raft.on_restored(self._on_restored)
        raft.before_truncation(self._before_truncation)

    def resume_after_snapshot(self) -> None:
        """Tell the history at which index the log continues after a snapshot, once that is
        known."""
        if self._restored_ms is not None and self._raft.applied_index:
            self._skip_to(self._raft.applied_index)

    def _wait_for_writer(self, caught_up: asyncio.Future[None]) -> None:
        self._raft.consensus.pause_applying(caught_up)

    def _on_restored(self, state: State) -> None:
        self._restored_ms = state.now_ms
        # The state is restored before consensus sets the snapshot's index.
        asyncio.get_running_loop().call_soon(self.resume_after_snapshot)

    def _skip_to(self, index: int) -> None:
        assert self._restored_ms is not None
        self._erasures.follow(self._raft.state, index)
        self._history.skip_to(index, self._restored_ms)
        self._restored_ms = None
        self._erase_tenants(index)
        self._erase_split(index)

    def _erase_tenants(self, index: int) -> None:
        """Erase the history of tenants that were deleted since the last check."""
        audit = views.audit(self._raft.state)
        for entry in audit.after(self._last_audit_number):
            if (tenant := entry.deleted_tenant) and tenant not in self._erasures.tenants:
                self._erase_soon(index, (tenant,), entry.at_ms)
        self._last_audit_number = next((entry.number for entry in audit.newest(0, 1)), 0)

    def _erase_split(self, index: int) -> None:
        """Erase the other side of each split that has ended. Until then, this node's history may be
        the only copy."""
        state = self._raft.state
        for row in splits(state).handed_over():
            if row.number not in self._splits and row.stage == "done":
                self._splits.add(row.number)
                if row.cell != own_cell(state):
                    self._erase_soon(index, row.tenants, row.cut_ms)
                elif state.now_ms < row.cut_ms + REPEAT_ERASURE_MS:
                    self._history.keep_only(row.tenants, row.cut_ms)

    def _erase_soon(self, index: int, tenants: Sequence[str], until_ms: int) -> None:
        for tenant in tenants:
            self._history.hide(index, tenant, until_ms)
        task = asyncio.create_task(self._erase(index, tenants, until_ms))
        self._erase_tasks.add(task)
        task.add_done_callback(self._erase_tasks.discard)

    async def _erase(self, index: int, tenants: Sequence[str], until_ms: int) -> None:
        with suppress(HistoryError):  # The history is closed or unwritable. The next start retries.
            for tenant in tenants:
                await self._history.erase(index, tenant, until_ms)

    async def _before_truncation(self, index: int) -> None:
        self.resume_after_snapshot()
        try:
            await self._history.flushed(index)
        except HistoryError:
            if self._raft.consensus.peers():
                self._history.fetch_dropped(self._raft.state.now_ms)
            raise

    def _on_effects(self, effects: Effects, index: int) -> None:
        if self._restored_ms is not None:
            # Any entries since the snapshot were not for the state machine.
            self._skip_to(index - 1)
        if effects.functions_ended:  # Add these first, because they are written with their jobs.
            erased = self._history.erased
            journals = [each for each in effects.functions_ended if each[0].id not in erased]
            self._history.step_journals.add(journals, self._raft.state.now_ms)
        for log_index, finished in rows_of_entry(effects, index):
            self._history.add(log_index, finished)
        if effects.schedule_events:
            self._record_events(effects.schedule_events, index)
        if effects.workers_changed or effects.workers_left:
            self.count_workers_soon()
        if effects.erasures_changed:
            self._erasures.follow(self._raft.state, index)
        if effects.limits_changed:  # Deleting a tenant also changes its limit.
            self._erase_tenants(index)
        if effects.cells_changed:
            self._erase_split(index)

    def count_workers_soon(self) -> None:
        """Schedule a count of the workers. The delay groups workers that join or leave together."""
        if not self._is_count_scheduled:
            self._is_count_scheduled = True
            asyncio.get_running_loop().call_later(WORKER_COUNT_INTERVAL_S, self._count_workers)

    def _count_workers(self) -> None:
        self._is_count_scheduled = False
        state = self._raft.state
        self._history.worker_counts.add(state.now_ms, state.tables.workers.totals.by_queues())

    def _record_events(self, reported: list[tuple[str, ScheduleEvent]], index: int) -> None:
        """Record schedule events. Launches are skipped, because the jobs themselves record them."""
        events = [
            ScheduleEventRecord(
                seq=index << SEQ_BITS | position,
                schedule_id=schedule_id,
                at_ms=event.at_ms,
                kind=event.kind,
                nominal_ms=event.nominal_ms,
                last_ms=event.last_ms,
                count=event.count,
                reason=event.reason,
                job_id=event.job_id,
            )
            for position, (schedule_id, event) in enumerate(reported)
            if event.kind not in LAUNCH_KINDS
        ]
        if events:
            self._history.add_schedule_events(index, events)
