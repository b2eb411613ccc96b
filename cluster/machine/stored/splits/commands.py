"""The commands for splits."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.stored.splits.rows import Members, TenantNames
from quorate.wire.api_keys import TenantName


class BeginSplit(Struct, array_like=True, frozen=True, gc=False, tag=305):
    """Record that tenants are to move into the new cell `cell`. Nothing moves yet."""

    cell: TenantName
    tenants: TenantNames
    members: Members


class SplitOff(Struct, array_like=True, frozen=True, gc=False, tag=306):
    """Hand the tenants over and remove their data, unless something live spans both sides.

    `folders` are the ids of the members' data folders. An address would not do, because a later
    node with that address may replay this entry. The command must be alone in its log entry."""

    number: Count
    folders: Members


class CancelSplit(Struct, array_like=True, frozen=True, gc=False, tag=307):
    """Give up the split into `cell`, if its tenants have not been handed over."""

    cell: TenantName


class EndSplit(Struct, array_like=True, frozen=True, gc=False, tag=308):
    """Finish a split, after the new cell was founded or the split was cancelled. It records that
    the nodes meant for the new cell have left this cluster."""

    number: Count


class DropMoved(Struct, array_like=True, frozen=True, gc=False, tag=309):
    """Remove the data of tenants that live in other cells, which a restore has brought back."""

    tenants: TenantNames
