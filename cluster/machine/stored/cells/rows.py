"""The stored values of the directory of cells."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count
from quorate.wire.api_keys import TenantName

CELL_NUMBER_MAX = 255  # Ids and lock tokens stay below 2**52, so JavaScript reads them exactly.
UNCONFIRMED = -1
REPLACED_MAX = 16

CellName = TenantName
Urls = Annotated[tuple[Annotated[str, Meta(max_length=300)], ...], Meta(max_length=64)]
ClusterId = Annotated[str, Meta(max_length=32)]
CellNumber = Annotated[int, Meta(ge=0, le=CELL_NUMBER_MAX)]


class Identity(Struct, array_like=True, frozen=True, gc=False):
    """The cell that this cluster is. `confirmed_incarnation` is the value that
    `State.first_id_after_restore` had when the directory was last known to be current. Every
    restore changes that value."""

    name: CellName
    number: CellNumber
    confirmed_incarnation: int = UNCONFIRMED


class Cell(Struct, array_like=True, frozen=True, gc=False):
    """A cell with the API URLs of its nodes. A removed cell has no URLs. `number` selects the range
    of its ids, and `parent` names the cell that it was split from."""

    name: CellName
    number: CellNumber
    urls: Urls = ()
    parent: Annotated[str, Meta(max_length=40)] = ""
    version: Count = 1


class Placement(Struct, array_like=True, frozen=True, gc=False):
    """The cell in which a tenant lives. A tenant without a placement lives in `home`."""

    tenant: TenantName
    cell: CellName
    version: Count = 1


class CellCluster(Struct, array_like=True, frozen=True, gc=False):
    """The cluster that is the cell `name`, with the highest generation that it has reached.
    `replaced` has the ids of the clusters that were this cell before. Of two rows, the one with the
    higher `version`, and then the higher `generation`, wins."""

    name: CellName
    id: ClusterId
    generation: Count = 0
    version: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    replaced: Annotated[tuple[ClusterId, ...], Meta(max_length=REPLACED_MAX)] = ()

    def supersedes(self, old: CellCluster | None) -> bool:
        return old is None or (self.version, self.generation) > (old.version, old.generation)

    def replaces(self, cluster_id: str, generation: int) -> bool:
        """Return whether that cluster was this cell, and no longer is."""
        return (
            generation < self.generation if cluster_id == self.id else cluster_id in self.replaced
        )
