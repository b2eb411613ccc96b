"""Records who created a job or a schedule.

The creator is stored as an extra tag that users cannot write. It is therefore kept wherever the job
goes, jobs from one creator still share a spec, and it costs nothing without access control.
"""

from __future__ import annotations

from msgspec.structs import replace

from cluster.api.access.principals import PRINCIPAL
from cluster.machine.jobs.created_by_tag import CREATOR_TAG_PREFIX, split_tags
from cluster.machine.shared_value_types import JobSpec


def creator_tag() -> tuple[str, ...]:
    """Returns the creator tag of the current caller, or no tag if the caller is anonymous."""
    label = PRINCIPAL.get().label
    return (CREATOR_TAG_PREFIX + label,) if label else ()


def with_current_creator(spec: JobSpec) -> JobSpec:
    """Returns the spec with the current caller as its creator."""
    return replace(spec, tags=split_tags(spec)[0] + creator_tag())


def with_creator_of(spec: JobSpec, before: JobSpec) -> JobSpec:
    """Returns the spec with the creator of `before`, the definition that it replaces."""
    creator = split_tags(before)[1]
    return replace(
        spec,
        tags=split_tags(spec)[0] + (() if creator is None else (CREATOR_TAG_PREFIX + creator,)),
    )
