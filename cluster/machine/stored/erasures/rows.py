"""The stored values of erasures."""

import struct

from msgspec import Struct

ID_BYTES = 8


def unpack_ids(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(packed) // ID_BYTES}q", packed)


class Erasure(Struct, array_like=True, frozen=True, gc=False):
    """One erasure. `tenant` is the deleted tenant, or else the tenant of the request's API key."""

    number: int
    at_ms: int
    tenant: str = ""
    deletes_tenant: bool = False
    packed_jobs: bytes = b""
    packed_workflows: bytes = b""
    files: tuple[str, ...] = ()  # the large files that workers have yet to delete
    shared_files: tuple[str, ...] = ()  # the large files that workers have kept for other jobs

    @property
    def job_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.packed_jobs)

    @property
    def workflow_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.packed_workflows)

    @property
    def id_count(self) -> int:
        return (len(self.packed_jobs) + len(self.packed_workflows)) // ID_BYTES


class ScrubRequest(Struct, array_like=True, frozen=True, gc=False):
    """The latest erasure request. Requests are counted even if they erase nothing, because the
    disks can have old copies of work that is no longer kept."""

    number: int = 0
    at_ms: int = 0


class CleanedStore(Struct, array_like=True, frozen=True, gc=False):
    """The latest report that erased files have left a store of large files."""

    address: str
    versioning: str
    at_ms: int
