"""The stored values of snippets."""

from msgspec import Struct

from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.schedule_timing_types import Count, Ms


class Snippet(Struct, array_like=True, frozen=True, gc=False):
    name: ResourceName
    text: str
    version: Count = 0
    changed_ms: Ms = 0
