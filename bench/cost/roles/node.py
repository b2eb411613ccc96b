"""A leader or a follower. In lockstep, the event loop also does the work of the node's threads."""

import asyncio
import queue
import sys
import time
from pathlib import Path
from typing import Any

from bench.cost.lockstep import SLOW_TIMER_S, LoopRole
from chaos.sim.without_threads import LoopHistory
from cluster import Node, Settings
from cluster.consensus import io_interfaces
from cluster.consensus.log.disk_writer_thread import DiskThread
from cluster.main import GIL_SWITCH_INTERVAL_S, _collect_and_freeze
from cluster.vitals.event_loop_watchdog import LoopWatchdog
lazy from bench.cost.process import Control

POLL_S = 0.05


class InlineDisk(DiskThread):
    """Runs the code of the journal's thread as soon as a task is queued, like a very fast disk."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        process_tasks = self._process_tasks

        class Tasks(queue.SimpleQueue[Any]):
            def put(self, task: Any, *_: Any) -> None:  # type: ignore[override]
                super().put(task)
                process_tasks()

        self._queue = Tasks()

    def _run(self) -> None:
        pass


class NodeRole(LoopRole):
    def __init__(self, control: Control) -> None:
        super().__init__(control)
        if control.is_lockstep:
            io_interfaces.DiskThread = InlineDisk  # type: ignore[attr-defined,misc]
            LoopWatchdog._run = lambda self: None  # type: ignore[method-assign]
            Node.open_history = LoopHistory.open
        sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
        self._node = Node(
            Settings(data=Path(control.name).absolute(), **control.options),
            once_serving=_collect_and_freeze,
        )
        self._is_ready = False

    async def start(self, leader: str) -> None:
        """Start the node, and return when `leader` leads at the highest feature level."""
        await self._node.start()
        if self.control.is_lockstep:
            self._check_vitals()
        raft = self._node.raft
        while raft.consensus.leader_id != leader or raft.feature_level < raft.support.highest:
            await asyncio.sleep(POLL_S)
            if raft.is_leader and raft.node_id != leader:
                await raft.transfer(leader)
        self._is_ready = True

    def _check_vitals(self) -> None:
        pause_s = self._node.vitals.loop.check(time.monotonic())
        asyncio.get_running_loop().call_later(max(pause_s, SLOW_TIMER_S), self._check_vitals)

    def progress(self) -> tuple[int, int, int]:
        """Return the numbers of submitted jobs, completed jobs and proposed entries."""
        if not self._is_ready:
            return 0, 0, 0
        totals = self._node.raft.state.totals
        return totals.submitted, totals.completed, self._node.proposer.batches_total


def serve(control: Control) -> None:
    NodeRole(control).serve()
