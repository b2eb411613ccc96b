"""/v1/cells and /v1/placements: the clusters that share an address, and where tenants live."""

from collections.abc import Sequence

from ...wire.base import Items
from ...wire.cells import (
    CellRequest,
    CellView,
    SplitRequest,
    SplitView,
    TenantCellRequest,
    TenantCellView,
)
from ...wire.shards import ShardChangeView, ShardMapRequest, ShardMapView
from ..connection.url_paths import path_of
from ..transport import parse_node_urls
from .base import MANY_SECONDS, Readable

ADD_SECONDS = 30.0


class Cells(Readable[CellView]):
    """Adds cells and places tenants in them. A cell is a cluster that serves some tenants."""

    path, view = "cells", CellView

    async def list(self) -> Sequence[CellView]:
        """Returns all cells with their load, oldest first."""
        return (await self._request(Items[CellView], "GET", "/v1/cells")).items

    async def add(self, name: str, nodes: str | Sequence[str], key: str | None = None) -> CellView:
        """Makes an unused cluster a cell, or registers the new addresses of a cell.

        Args:
            name: The name of the cell.
            nodes: API URLs of the cluster. One is enough.
            key: An admin key of that cluster, if it does not accept this client's key.
        """
        body = CellRequest(parse_node_urls(nodes), key)
        return await self._request(
            CellView, "PUT", self._item_path(name), body, answer_seconds=ADD_SECONDS
        )

    async def remove(self, name: str, *, force: bool = False) -> None:
        """Removes a cell in which no tenant lives.

        Args:
            name: The name of the cell.
            force: Abandon the cell's work. If there has ever been a shard map, you need this for
                a cell that has unfinished jobs or dead letters, or that does not answer.
        """
        params = {"force": "true"} if force else None
        await self._transport.request("DELETE", self._item_path(name), params=params)

    async def split(
        self, name: str, *, into: str, tenants: Sequence[str], members: Sequence[str]
    ) -> SplitView:
        """Starts moving tenants into a new cell. The cluster carries the split out by itself.

        Args:
            name: The cell in which the tenants live.
            into: The name of the new cell.
            tenants: The tenants that move.
            members: The Raft addresses of the new cell's nodes, which you start with `--join`.
        """
        body = SplitRequest(into, [*tenants], [*members])
        return await self._request(SplitView, "PUT", f"{self._item_path(name)}/split", body)

    async def split_status(self, name: str) -> SplitView:
        """Returns the split of a cell that is in progress, or else its last split."""
        return await self._request(SplitView, "GET", f"{self._item_path(name)}/split")

    async def cancel_split(self, name: str) -> None:
        """Cancels the split of a cell. Raises Conflict if its tenants have already moved."""
        await self._transport.request("DELETE", f"{self._item_path(name)}/split")

    async def confirm(self) -> CellView:
        """Lets a restored cell start working without comparing it with the other cells. It then
        trusts the directory, pauses and secrets in its backup. This applies to the cell that the
        client talks to."""
        return await self._request(CellView, "POST", "/v1/cells/confirm")

    async def place(self, tenant: str, cell: str) -> TenantCellView:
        """Chooses the cell of a new tenant. Call this before you create the tenant's first key."""
        path = path_of("placements", tenant)
        return await self._request(TenantCellView, "PUT", path, TenantCellRequest(cell))

    async def placements(self) -> Sequence[TenantCellView]:
        """Returns all tenants with their cells."""
        return (await self._request(Items[TenantCellView], "GET", "/v1/placements")).items

    async def shard(
        self, key: str, cells: Sequence[str], *, accept: Sequence[str] = ()
    ) -> ShardChangeView:
        """Divides the values of a limit key among cells. No job moves.

        Args:
            key: The limit key that applications name in `shard_by`.
            cells: All cells that get a share of the values.
            accept: The tasks whose stored work may finish in its old cell. That never covers
                an unfinished job with a unique key.

        Raises:
            Conflict: Stored work, a definition or a limit stands in the way.
        """
        names = cells.split(",") if isinstance(cells, str) else [*cells]
        body = ShardMapRequest(key, names, [*accept])
        return await self._request(
            ShardChangeView, "PUT", "/v1/shards", body, answer_seconds=MANY_SECONDS
        )

    async def shard_map(self) -> ShardMapView:
        """Returns the shard map. Its `key` is None if there is none."""
        return await self._request(ShardMapView, "GET", "/v1/shards")

    async def remove_shard_map(self) -> None:
        """Removes a shard map that lists only `home`."""
        await self._transport.request("DELETE", "/v1/shards")
