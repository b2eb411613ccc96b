"""Applies the replicated record of erasures to the local history. Runs on every node."""

import asyncio
import logging

from cluster.history import History, HistoryError
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.state import State
from cluster.machine.stored.erasures.rows import Erasure

RETRY_SECONDS = 30.0

log = logging.getLogger("quorate.history")


class ErasureFollower:
    """Hides erased jobs at once, deletes them in a task, and then raises `History.erased_to`."""

    def __init__(self, history: History, tasks: set[asyncio.Task[None]]) -> None:
        self.tenants: set[str] = set()  # the deleted tenants that the record names
        self._history = history
        self._tasks = tasks
        self._pending: list[Erasure] = []  # Invariant: a task runs while this is not empty.
        self._hidden_to = 0
        self._evicted_to = 0
        self._index = 0
        self._has_missed_some = False

    def follow(self, state: State, index: int) -> None:
        """Take the new erasures of the state, which is that of log entry `index`."""
        table = erasures(state)
        if not (rows := [*table.after(self._hidden_to)]):
            return
        self._check_for_missed(state)
        self._hidden_to = table.last_number
        self._evicted_to = table.evicted_to
        self._index = index
        self.tenants.update(row.tenant for row in rows if row.deletes_tenant)
        is_idle = not self._pending
        self._pending += self._history.hide_erased(index, rows)
        self._report_progress()
        if is_idle and self._pending:
            task = asyncio.create_task(self._delete_pending())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _check_for_missed(self, state: State) -> None:
        known = self._history.last_known_erasure
        is_from_backup = state.first_id_after_restore > 0 and not known
        if erasures(state).evicted_to > known and not (self._history.is_new or is_from_backup):
            self._has_missed_some = True
            log.error(
                "this node has missed erasures that the cluster no longer records: stop the node, "
                "delete history.sqlite* in its data folder, and start the node"
            )

    def _report_progress(self) -> None:
        if not self._has_missed_some:
            pending = self._pending
            self._history.erased_to = pending[0].number - 1 if pending else self._hidden_to

    async def _delete_pending(self) -> None:
        # After missed erasures the file must record no later one, or a restart would trust it.
        while (rows := [*self._pending]) and not self._has_missed_some:
            try:
                await self._history.delete_erased(self._index, rows, self._evicted_to)
            except HistoryError as error:
                if self._history.is_closed:
                    return
                log.warning("erased jobs are hidden, but still in the history's file: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                del self._pending[: len(rows)]
                self._report_progress()
