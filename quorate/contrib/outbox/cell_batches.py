"""Divides the rows that a relay claims among the cells of a shard map.

Each part is a batch of its own, whose name has the number of its cell. The table thus records the
division, and every resend reaches the cell that knows the batch, even after the map has changed.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import UNSET, Raw, UnsetType

from ...clients.client import Client
from ...extend import ShardRouter, Transport
from ...wire import decoders
from ...wire.shards import BATCH_CELL_MARK, cell_number_in
from .row_claims import ClaimedBatch, OutboxRow
from .row_tenants import tenant_of


class _Job(msgspec.Struct):
    name: str = ""
    queue: str | None = None
    keys: dict[str, Any] | None = None
    payload: Raw | UnsetType = UNSET


_decode = decoders.decoder(_Job).decode


def _job_of(row: OutboxRow) -> _Job:
    try:
        job = _decode(row.job)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return _Job()  # The cluster will refuse it.
    if (tenant := tenant_of(row.job)) and "." not in (job.queue or ""):
        job.queue = f"{tenant}.{job.queue or 'default'}"
    return job


class CellBatches:
    """Knows the tasks of the batches that a cell has refused. Other rows go to `home` at first."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._router = ShardRouter(client.transport)
        self._transports: dict[tuple[str, int], Transport] = {}
        self._has_chosen_cell = client.transport.credentials.cell not in ("", "home")

    def name_for(self, batch: str, row: OutboxRow) -> str:
        """Returns the name of the part of `batch` that the row belongs to. It does no I/O."""
        job = _job_of(row)
        cell = self._router.cell_of_job(
            job, self._router.known_placement(job.name, job.queue or "")
        )
        if cell is None or not (cell.number or self._has_chosen_cell):
            return batch
        relay, _, number = batch.rpartition(".")
        return f"{relay}{BATCH_CELL_MARK}{cell.number}.{number}"

    async def learn(self, refused: Sequence[ClaimedBatch]) -> None:
        """Reads the map and the placements of these batches' tasks. Raises QuorateError."""
        self._router.mark_outdated()
        await self._router.current_map()
        jobs = (_job_of(row) for batch in refused for row in batch.rows)
        for task, queue in {(job.name, job.queue or "") for job in jobs if job.name}:
            await self._router.placement_of(task, queue)

    async def keep_current(self) -> None:
        """No cell refuses the jobs of a task that has stopped being sharded."""
        if self._router.map is not None:
            await self._router.current_map()

    async def reread_map(self) -> None:
        """A cell that fails may have been removed. `transport_for` then chooses the usual nodes."""
        await self._router.try_to_read_map()

    def is_divided_otherwise(self, batch: ClaimedBatch) -> bool:
        """Returns whether a row of this batch would now go to another cell."""
        plain = f"{'0' * 32}.0"
        number = cell_number_in(batch.batch)
        return any(cell_number_in(self.name_for(plain, row)) != number for row in batch.rows)

    def transport_for(self, batch: str) -> Transport:
        """Any node forwards a batch by its name. The cell's own nodes save that hop."""
        cell = self._router.cell_numbered(cell_number_in(batch))
        if cell is None:
            return self._client.transport
        if (cell.name, cell.number) not in self._transports:
            client = self._client.in_cell(cell.name, self._router.nodes_of(cell))
            self._transports[cell.name, cell.number] = client.transport
        return self._transports[cell.name, cell.number]
