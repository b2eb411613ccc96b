"""The stored values of tenants and their data keys."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from quorate.wire.api_keys import TenantName

TENANTS_MAX = 10_000
BOX_BYTES_MAX = 1_000
VERSION_MAX = 1 << 53

Box = Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)]


class TenantRecord(Struct, array_like=True, frozen=True, gc=False, order=True):
    """A tenant with its settings. `box` is its wrapped data key, and 0 means no quota.

    A change of settings takes the time as its version, because a restore loses counters. A record
    that only says that the tenant exists takes the lowest version that it can, so that it never
    overrides settings that are on their way from the tenant's cell.
    """

    name: TenantName
    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 1
    is_deleted: bool = False
    is_encrypted: bool = False
    box: Box = b""
    box_made_ms: Ms = 0
    jobs_max: Count = 0
    schedules_max: Count = 0
    submissions_max: Count = 0
    bytes_max: Count = 0
    running_max: Count = 0
    weight: Count = 0


class Tenant(Struct, array_like=True, frozen=True, gc=False):
    """The quotas of a tenant. 0 means that the quota is not set."""

    name: TenantName
    jobs_max: Count = 0  # pending jobs
    schedules_max: Count = 0
    submissions_max: Count = 0  # requests per minute and key; 0 uses the default limit
    bytes_max: Count = 0  # submitted bytes per minute

    @property
    def is_default(self) -> bool:
        return not any((self.jobs_max, self.schedules_max, self.submissions_max, self.bytes_max))


class PayloadKey(Struct, array_like=True, frozen=True, gc=False):
    """A tenant's data key. `box` is the wrapped key, and is empty once the tenant is deleted. If
    `is_used` is false, the key only decrypts existing data."""

    tenant: TenantName
    box: Box
    is_used: bool = True
    made_ms: Ms = 0
