"""The stored values of the shard map."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count
from quorate.wire.api_keys import TenantName
from quorate.wire.shards import BUCKETS, bucket_of


class ShardMap(Struct, array_like=True, frozen=True, gc=False):
    """`buckets` has a position in `cells` for each bucket. A removed map has no cells. The jobs
    with ids below `first_job_id` were stored in `home` before there was a map."""

    version: Count
    key: Annotated[str, Meta(max_length=128)] = ""
    cells: Annotated[tuple[TenantName, ...], Meta(max_length=64)] = ()
    buckets: Annotated[bytes, Meta(max_length=BUCKETS)] = b""
    first_job_id: int = 0

    def cell_of(self, value: str) -> str:
        return self.cells[self.buckets[bucket_of(value)]]

    @property
    def is_valid(self) -> bool:
        if not self.cells:
            return not self.buckets
        return len(self.buckets) == BUCKETS and max(self.buckets) < len(self.cells)


class ShardChange(Struct, array_like=True, frozen=True, gc=False):
    """A map that `home` is about to store (see `cluster.cells.shard_change`). `ticket` tells one
    attempt from the next."""

    ticket: Annotated[int, Meta(ge=0, le=1 << 53)]
    map: ShardMap
