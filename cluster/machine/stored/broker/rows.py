"""The stored values of Celery's records."""

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.schedule_timing_types import Id, Ms


class BrokerRecord(Struct, array_like=True, frozen=True, gc=False):
    name: str
    payload: ColdBytes
    expires_ms: Ms  # 0 for never
    version: Id = 1
    is_final: bool = False
    is_pinned: bool = False
