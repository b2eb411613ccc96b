"""Keeps the options of schedules in step with the declarations of their tasks, and with templates.

A leader duty. It compares the schedules with the declarations when it starts and after either has
changed, so the next leader finishes what this one has begun.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.services_for_api import Services
from cluster.machine.schedules.side_tables import ScheduleOmissionTable
from cluster.machine.task_declarations import declarations
from cluster.machine.templates import templates

POLL_S = 2.0


async def _follow(
    services: Services, input_hashes: dict[str, int], only: Collection[str] | None = None
) -> bool:
    """Calls `sync_task_defaults`, imported lazily so that a node without schedules never loads
    it."""
    from cluster.api.schedules.inherited_task_options import sync_task_defaults

    return await sync_task_defaults(services, input_hashes, only)


async def sync_schedules_now(services: Services, tasks: Collection[str]) -> None:
    """Updates the schedules of these tasks or templates right after a request has changed them. If
    this fails, `TaskDefaultsSyncer` finishes the work later."""
    if tasks and len(services.raft.state.tables[ScheduleOmissionTable]):
        with suppress(NotLeader, OutcomeUnknown, Overloaded):
            await _follow(services, {}, tasks)


class TaskDefaultsSyncer(Actor):
    name = "declaration_follower"

    def __init__(self, services: Callable[[], Services]) -> None:
        super().__init__()
        self._services = services
        self._input_hashes: dict[str, int] = {}
        self._synced_writes: tuple[int, ...] | None = None

    async def on_start(self) -> None:
        self._input_hashes, self._synced_writes = {}, None
        self.tell(None)

    async def receive(self, message: Any) -> None:
        services = self._services()
        state = services.raft.state
        schedules = state.tables[ScheduleOmissionTable]
        writes = (
            declarations(state).writes,
            state.tables.applications.private_writes,
            schedules.writes,
            templates(state).writes,
        )
        if len(schedules) and writes != self._synced_writes:
            with suppress(NotLeader, OutcomeUnknown, Overloaded):
                if await _follow(services, self._input_hashes):
                    self._synced_writes = writes
        self._call_in(POLL_S, self.tell, None)
