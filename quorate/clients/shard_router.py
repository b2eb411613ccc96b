"""Finds the cell of a job from the cluster's shard map.

Nodes enforce the map, so an outdated copy costs a hop and never misplaces a job.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context as Variables
from typing import Any

from ..errors import QuorateError, ValidationError
from ..wire.public_ids import CELL_SHIFT, cell_number_of
from ..wire.shard_rules import IN_HOME, SHARDED, value_of
from ..wire.shards import ShardCellView, ShardMapView, TaskPlacementView, bucket_of
from .connection import sync_async_bridge
from .connection.event_loop_local import LoopLocal
from .job_tenant import job_tenant, outside_tenant
from .response_types import read
from .transport import Transport

MAP_SECONDS = 60.0  # No forwarded answer reports that a map was stored or removed.
REREAD_SECONDS = 1.0  # After this time, a client goes on with its copy of the map.
PLACEMENTS_MAX = 10_000
HOME = ShardCellView("home")
UNAFFECTED = TaskPlacementView()


class ShardRouter:
    """One client's copy of the shard map, and of the placements that it has asked for."""

    def __init__(self, transport: Transport) -> None:
        self.map: ShardMapView | None = None
        self._transport = transport
        self._read_at = 0.0
        self._is_outdated = False
        self._placements: dict[tuple[str, str, str], TaskPlacementView] = {}
        self._reads: LoopLocal[dict[object, asyncio.Task[Any]]] = LoopLocal(dict)

    def mark_outdated(self) -> None:
        self._is_outdated = True

    async def current_map(self) -> ShardMapView:
        """Raises QuorateError only if the map has never been read."""
        age_seconds = abs(sync_async_bridge.now() - self._read_at)
        if self.map is not None and not self._is_outdated and age_seconds < MAP_SECONDS:
            return self.map
        return await self._once("map", self._read_map)

    async def _read_map(self) -> ShardMapView:
        if self.map is None:
            self.map = await self._fetch_map(waited_seconds=0.0)
        else:
            await self.try_to_read_map()
        self._read_at = sync_async_bridge.now()
        self._is_outdated = False
        self._placements.clear()
        return self.map

    async def try_to_read_map(self) -> None:
        """Reads the map if a node answers soon."""
        waited_seconds = max(self._transport.effective_retry_seconds - REREAD_SECONDS, 0.0)
        with suppress(QuorateError):
            self.map = await self._fetch_map(waited_seconds)

    async def _fetch_map(self, waited_seconds: float) -> ShardMapView:
        with outside_tenant():
            response = await self._transport.request(
                "GET", "/v1/shards", waited_seconds=waited_seconds
            )
        return read(response.body, ShardMapView, "GET")

    async def _once[T](self, subject: object, ask: Callable[[], Awaitable[T]]) -> T:
        """Lets concurrent calls share one request. They go on in the order in which they came."""
        if sync_async_bridge.is_blocking():
            return await ask()
        reads = self._reads.get()
        if (task := reads.get(subject)) is None:

            async def run() -> T:
                try:
                    return await ask()
                finally:
                    del reads[subject]

            task = asyncio.get_running_loop().create_task(run(), context=Variables())
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            reads[subject] = task
        result: T = await asyncio.shield(task)
        return result

    async def placement_of(self, task: str, queue: str) -> TaskPlacementView:
        """Asks a node about a task, unless the answer is known."""
        subject = job_tenant().partition(" ")[0], task, queue
        if (known := self._placements.get(subject)) is not None:
            return known

        async def ask() -> TaskPlacementView:
            params = {"task": task, "queue": queue}
            try:
                response = await self._transport.request(
                    "GET", "/v1/shards/placement", params=params
                )
            except ValidationError:  # The submission reports the invalid name.
                return UNAFFECTED
            return read(response.body, TaskPlacementView, "GET")

        # In a job, the request must name the job's tenant.
        found = await (ask() if subject[0] else self._once(subject, ask))
        if len(self._placements) >= PLACEMENTS_MAX:
            self._placements.clear()
        self._placements[subject] = found
        return found

    async def is_of_tenant(self, queue: str) -> bool:
        """Returns whether the calling job, or else the queue, belongs to a tenant."""
        if not job_tenant() and "." not in queue:
            return False
        with suppress(QuorateError):
            return (await self.placement_of("", queue)).is_of_tenant
        return True  # The node decides when it gets the job.

    def known_placement(self, task: str, queue: str) -> TaskPlacementView:
        return self._placements.get(("", task, queue), UNAFFECTED)

    def cell_of_job(self, job: Any, placement: TaskPlacementView) -> ShardCellView | None:
        """Returns None if the map does not decide where the job lives."""
        shards = self.map
        if shards is None or shards.key is None:
            return None
        if placement.placement == SHARDED:
            return self.cell_of_value(value_of(job, shards.key, placement.paths))
        return HOME if placement.placement == IN_HOME else None

    def cell_of_value(self, value: str) -> ShardCellView | None:
        shards = self.map
        if shards is None or not shards.cells:
            return None
        return shards.cells[shards.buckets[bucket_of(value)]]

    def cell_numbered(self, number: int | None) -> ShardCellView | None:
        cells = () if self.map is None else self.map.cells
        return next((each for each in cells if each.number == number), None)

    def cell_of_id(self, job_id: str) -> ShardCellView | None:
        """Returns None unless the id leads to exactly one cell of the map."""
        is_number = len(job_id) < 20 and job_id.isascii() and job_id.isdecimal()
        cell = self.cell_numbered(
            int(job_id) >> CELL_SHIFT if is_number else cell_number_of(job_id)
        )
        return None if cell is None or cell.was_split else cell

    def nodes_of(self, cell: ShardCellView) -> list[str]:
        """Returns the addresses with which a client of this cell begins. A client whose addresses
        are not those of any node may sit behind a proxy, so it tries the cell's own ones later."""
        configured = self._transport.nodes
        cells = () if self.map is None else self.map.cells
        advertised = {url for each in cells for url in each.nodes}
        if advertised.isdisjoint(configured):
            return [*configured]
        return [*dict.fromkeys((*cell.nodes, *configured))]
