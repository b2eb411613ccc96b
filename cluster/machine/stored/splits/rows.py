"""The stored values of splits."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.tenants.rows import TENANTS_MAX
from quorate.wire.api_keys import TenantName

MEMBERS_MAX = 9

Stage = Literal["copying", "cancelling", "founding", "done"]
TenantNames = Annotated[tuple[TenantName, ...], Meta(min_length=1, max_length=TENANTS_MAX)]
Members = Annotated[
    tuple[Annotated[str, Meta(max_length=300)], ...], Meta(min_length=1, max_length=MEMBERS_MAX)
]


class Split(Struct, array_like=True, frozen=True, gc=False):
    """One split. `members` are the Raft addresses of the new cell's nodes. `cut_ms` is when the
    tenants changed their cell, or 0 before that. `incarnation` is `State.first_id_after_restore` at
    the start, which shows whether the cell was restored since.

    The row without a `cell` lists tenants that were removed after a restore."""

    number: Count
    cell: str
    tenants: tuple[str, ...]
    members: tuple[str, ...] = ()
    incarnation: int = 0
    stage: Stage = "copying"
    cut_ms: Ms = 0
