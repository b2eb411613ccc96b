"""Snippets (named texts): the example of a new resource type for `test_new_resource_type`."""

from msgspec import Struct

from cluster.machine.base.feature_levels import LEVEL_9
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    Put,
    ResourceName,
    named_resource_type,
)
from cluster.machine.base.schedule_timing_types import Count, Ms


class Snippet(Struct, array_like=True, frozen=True, gc=False):
    name: ResourceName
    text: str
    version: Count = 0
    changed_ms: Ms = 0


class PutSnippet(Put[Snippet], frozen=True, tag=130):
    """Store a snippet."""


class DeleteSnippet(Delete, frozen=True, tag=131):
    """Delete a snippet."""


class Snippets(NamedTable[Snippet]):
    section = "snippets"
    row = Snippet
    rows_max, rows_share = 3, 1


SNIPPET_TYPE = named_resource_type(
    "snippet", LEVEL_9 + 1, Snippets, PutSnippet, DeleteSnippet, sealed={PutSnippet: ("text",)}
)
