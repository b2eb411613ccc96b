"""Keeps the options of schedules in step with the declarations of their tasks, and with templates.

A leader duty. It compares the schedules with the declarations when it starts and after either has
changed, so the next leader finishes what this one has begun.

A changed schedule gets a new version, and keeps its next run, pause and history. A declaration
never moves a schedule to another tenant, or to a queue that the schedule's API key may not use. In
a chain of follow-up jobs, the ninth and later jobs keep the defaults with which they were stored.

A restore brings back the declarations of its backup, until a restarted worker declares newer ones.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.schedules.tables.side_tables import ScheduleOmissionTable

POLL_S = 2.0


async def _follow(
    node: NodeParts, input_hashes: dict[str, int], only: Collection[str] | None = None
) -> bool:
    """Calls `sync_task_defaults`, imported lazily so that a node without schedules never loads
    it."""
    from cluster.services.schedules.inherited_task_options import sync_task_defaults

    return await sync_task_defaults(node, input_hashes, only)


async def sync_schedules_now(node: NodeParts, tasks: Collection[str]) -> None:
    """Updates the schedules of these tasks or templates right after a request has changed them. If
    this fails, `TaskDefaultsSyncer` finishes the work later."""
    if tasks and len(node.raft.state.tables[ScheduleOmissionTable]):
        with suppress(NotLeader, OutcomeUnknown, Overloaded):
            await _follow(node, {}, tasks)


class TaskDefaultsSyncer(Actor):
    name = "declaration_follower"

    def __init__(self, node: Callable[[], NodeParts]) -> None:
        super().__init__()
        self._node = node
        self._input_hashes: dict[str, int] = {}
        self._synced_writes: tuple[int, ...] | None = None

    async def on_start(self) -> None:
        self._input_hashes, self._synced_writes = {}, None
        self.tell(None)

    async def receive(self, message: Any) -> None:
        node = self._node()
        state = node.raft.state
        schedules = state.tables[ScheduleOmissionTable]
        writes = (
            declarations(state).writes,
            state.tables.applications.private_writes,
            schedules.writes,
            templates(state).writes,
        )
        if len(schedules) and writes != self._synced_writes:
            with suppress(NotLeader, OutcomeUnknown, Overloaded):
                if await _follow(node, self._input_hashes):
                    self._synced_writes = writes
        self._call_in(POLL_S, self.tell, None)
