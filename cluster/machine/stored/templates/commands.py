"""The commands for templates."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.named_resources import Delete, ResourceName
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.stored.templates.rows import SHARED_MAX, Text


class StoreTemplate(Struct, array_like=True, frozen=True, gc=False, tag=150):
    """Store a version and activate it, unless `is_draft`. A nonzero `expected` must equal the
    active version. `source` names an application that stores its templates at every start. A tag
    of that name marks the version that it stored last, and storing that version again changes
    nothing."""

    name: ResourceName
    digest: str
    content: bytes
    by: Text = ""
    reason: Text = ""
    is_draft: bool = False
    expected: Count = 0
    source: Annotated[str, Meta(max_length=250)] = ""


class ActivateTemplate(Struct, array_like=True, frozen=True, gc=False, tag=151):
    name: ResourceName
    number: Count
    by: Text = ""
    reason: Text = ""
    expected: Count = 0


class TagTemplate(Struct, array_like=True, frozen=True, gc=False, tag=152):
    """Point a tag at a version, which protects the version from pruning. Number 0 removes the
    tag."""

    name: ResourceName
    tag: ResourceName
    number: Count


class ShareTemplate(Struct, array_like=True, frozen=True, gc=False, tag=153):
    name: ResourceName
    tenants: Annotated[tuple[ResourceName, ...], Meta(max_length=SHARED_MAX)]


class DeleteTemplate(Delete, array_like=True, frozen=True, gc=False, tag=154):
    """Delete a template. `expected_version` refers to the active version."""
