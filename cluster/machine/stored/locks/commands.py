"""The commands for locks."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.stored.locks.rows import Name
from quorate.wire.locks import PLACES_MAX


class AcquireLock(Struct, array_like=True, frozen=True, gc=False, tag=79):
    """Take a free lock, or renew it for its owner. If the lock is taken, wait until `until_ms`."""

    name: Name
    owner: Name
    ttl_ms: Ms
    until_ms: Ms = 0


class RenewLock(Struct, array_like=True, frozen=True, gc=False, tag=80):
    name: Name
    owner: Name
    ttl_ms: Ms


class ReleaseLock(Struct, array_like=True, frozen=True, gc=False, tag=81):
    """Release a lock, or leave its wait queue."""

    name: Name
    owner: Name


class SizeLock(Struct, array_like=True, frozen=True, gc=False, tag=83):
    """Set the number of places of a lock. Current holders keep their places."""

    name: Name
    size: Annotated[int, Meta(ge=1, le=PLACES_MAX)]
