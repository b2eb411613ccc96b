"""The stored values of the declarations of tasks."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.limits.rows import Limit

DEFINITION_BYTES_MAX = 16 << 10  # before encryption


class LimitScope(Struct, array_like=True, frozen=True, gc=False):
    """The limits that one program declares for a task in some queues. `name` tells programs apart.
    Each limit has the name under which an operator would limit its task or key."""

    name: str
    queues: tuple[str, ...]
    limits: tuple[Limit, ...] = ()


class Declaration(Struct, array_like=True, frozen=True, gc=False):
    """The declared options of one task of one tenant. `name` comes from `row_name`. `definition` is
    JSON that the API writes. It is encrypted for tenants with a key, because follow-up jobs
    have payloads. If a program without a name declares a limit, `scopes` has an entry for each
    variant of such programs."""

    name: ResourceName
    definition: Annotated[bytes, Meta(max_length=4 * DEFINITION_BYTES_MAX)]
    version: Count = 0
    changed_ms: Ms = 0
    scopes: tuple[LimitScope, ...] = ()
