"""The commands for the cluster as a whole."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Id, Ms

IDS_SKIPPED_MAX = 1 << 40


class RaiseLevel(Struct, array_like=True, frozen=True, gc=False, tag=28):
    """Raise the feature level. The leader proposes this once all members support the level."""

    level: Count


class BeginLife(Struct, array_like=True, frozen=True, gc=False, tag=29):
    """Start a new incarnation after a restore, with numbers that differ from those of the old
    cluster and of other restores. Job and worker ids skip ahead by `ids`. Versions, and the attempt
    numbers of jobs from the backup, skip ahead by `counts`."""

    ids: Annotated[int, Meta(ge=0, le=IDS_SKIPPED_MAX)]
    counts: Count


class BeginFencedLife(Struct, array_like=True, frozen=True, gc=False, tag=223):
    """`BeginLife` with fencing tokens that grow from one restore to the next. Lock tokens start at
    `tokens_from`, and the attempts of jobs that came with the backup continue after
    `attempts_from`. `counts` applies to versions only."""

    ids: Annotated[int, Meta(ge=0, le=IDS_SKIPPED_MAX)]
    counts: Count
    attempts_from: Count
    tokens_from: Id


class BeginGeneration(BeginFencedLife, array_like=True, frozen=True, gc=False, tag=290):
    """`BeginFencedLife` after a failover to a standby region, whose state was not restored."""


class SetPublicIdSecret(Struct, array_like=True, frozen=True, gc=False, tag=375):
    """Set the secret from which the jobs' public ids are derived, unless the cluster has one."""

    secret: Annotated[str, Meta(max_length=64)]


class SetTimeBack(Struct, array_like=True, frozen=True, gc=False, tag=30):
    """Set replicated time back to `to_ms` after it ran ahead of real time. `setbacks` is the number
    of earlier corrections, so a repeated command takes effect only once."""

    to_ms: Ms
    setbacks: Count
