"""Requests and responses about cells, and about the placement of tenants in them."""

from typing import Annotated

from msgspec import Meta

from .api_keys import TenantName
from .base import Answer, Request, choice

NodeUrl = Annotated[str, Meta(max_length=300, pattern=r"^https?://[A-Za-z0-9._:\[\]-]+/?$")]


class CellView(Answer):
    """A cell and its load. An `unconfirmed` cell is new or restored, and has not yet compared its
    directory with the other cells. The counts of an `unreachable` cell are null. A `replaced`
    cluster no longer serves, because another has become the cell."""

    name: str
    status: Annotated[str, choice("ready", "unconfirmed", "unreachable", "replaced")] = "ready"
    nodes: tuple[str, ...] = ()
    leader: str | None = None
    tenants: int | None = None
    pending: int | None = None
    running: int | None = None
    dead: int | None = None
    workers: int | None = None
    warnings: tuple[str, ...] = ()
    stranded_tenants: tuple[str, ...] = ()  # They live in another cell, but have work in this one.
    stranded_resources: tuple[str, ...] = ()  # What they have here besides jobs and messages.


class CellRequest(Request):
    """The cluster that becomes a cell."""

    nodes: Annotated[
        list[NodeUrl],
        Meta(min_length=1, max_length=8, description="API URLs of the cluster. One is enough."),
    ]
    key: Annotated[
        Annotated[str, Meta(max_length=300, pattern=r"^[!-~]+$")] | None,
        Meta(description="An admin key of that cluster, if it does not accept the caller's key."),
    ] = None


class TenantCellView(Answer):
    """The cell in which a tenant lives."""

    tenant: str
    cell: str = "home"


class TenantCellRequest(Request):
    """The cell for a new tenant."""

    cell: TenantName


class SplitRequest(Request):
    """The tenants that move, and the new cell that takes them."""

    into: Annotated[TenantName, Meta(description="The name of the new cell.")]
    tenants: Annotated[list[TenantName], Meta(min_length=1, max_length=10_000)]
    members: Annotated[
        list[Annotated[str, Meta(max_length=300, pattern=r"^[A-Za-z0-9._:\[\]-]+:[0-9]{1,5}$")]],
        Meta(min_length=1, max_length=9, description="Raft addresses of the new cell's nodes."),
    ]


class SplitView(Answer):
    """A split of `cell`. The tenants belong to `into` in the stages `founding` and `done`.
    `waits_for` says why the split has not taken its next step."""

    cell: str
    into: str
    stage: Annotated[str, choice("copying", "cancelling", "founding", "done")] = "copying"
    tenants: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    waits_for: str | None = None
