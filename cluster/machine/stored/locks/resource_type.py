"""Declares the tables and commands of locks."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_6
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.locks.tables.locks import LOCKS_MAX, LOCKS_SHARE, WAITERS_MAX, Locks

LOCK_TYPE = ResourceType(
    name="lock",
    level=LEVEL_6,
    counts_as="locks",
    tables=(Locks,),
    commands=(AcquireLock, RenewLock, ReleaseLock),
    audited={SizeLock: "change"},
    of_tenants=("lock",),
    refusals={
        Rejected.FULL: (
            "conflict",
            f"At most {WAITERS_MAX:,} owners can wait for one lock, and the cluster holds "
            f"{LOCKS_MAX:,} locks. Beyond that, each tenant has a guaranteed share of "
            f"{LOCKS_SHARE:,} locks. Try again when some have been released.",
        )
    },
)
