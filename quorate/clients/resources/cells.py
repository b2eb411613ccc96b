"""/v1/cells and /v1/placements: the clusters that share an address, and where tenants live."""

from __future__ import annotations

from collections.abc import Sequence

from ...wire.base import Items
from ...wire.cells import CellRequest, CellView, TenantCellRequest, TenantCellView
from ..connection.url_paths import path_of
from ..transport import node_list
from .base import Readable

ADD_SECONDS = 30.0


class Cells(Readable[CellView]):
    """Adds cells and places tenants in them. A cell is a cluster that serves some tenants."""

    path, view = "cells", CellView

    async def list(self) -> Sequence[CellView]:
        """Returns all cells with their load, oldest first."""
        return (await self._ask(Items[CellView], "GET", "/v1/cells")).items

    async def add(self, name: str, nodes: str | Sequence[str], key: str | None = None) -> CellView:
        """Makes an unused cluster a cell, or registers the new addresses of a cell.

        Args:
            name: The name of the cell.
            nodes: API URLs of the cluster. One is enough.
            key: An admin key of that cluster, if it does not accept this client's key.
        """
        body = CellRequest(node_list(nodes), key)
        return await self._ask(CellView, "PUT", self._at(name), body, answer_seconds=ADD_SECONDS)

    async def remove(self, name: str) -> None:
        """Removes a cell in which no tenant lives."""
        await self._transport.request("DELETE", self._at(name))

    async def confirm(self) -> CellView:
        """Lets the restored cell that this client talks to work without the other cells."""
        return await self._ask(CellView, "POST", "/v1/cells/confirm")

    async def place(self, tenant: str, cell: str) -> TenantCellView:
        """Chooses the cell of a new tenant. Call this before you create the tenant's first key."""
        path = path_of("placements", tenant)
        return await self._ask(TenantCellView, "PUT", path, TenantCellRequest(cell))

    async def placements(self) -> Sequence[TenantCellView]:
        """Returns all tenants with their cells."""
        return (await self._ask(Items[TenantCellView], "GET", "/v1/placements")).items
