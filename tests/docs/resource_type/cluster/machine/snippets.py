"""Snippets: texts that jobs are made from."""

from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    Put,
    ResourceName,
    named_resource_type,
)
from cluster.machine.base.schedule_timing_types import Count, Ms

if TYPE_CHECKING:
    from cluster.machine.state import State


class Snippet(Struct, array_like=True, frozen=True, gc=False):
    name: ResourceName
    text: str
    version: Count = 0
    changed_ms: Ms = 0


class PutSnippet(Put[Snippet], array_like=True, frozen=True, gc=False, tag=130):
    pass  # a tag that no command has had: if one has it, the import fails and names a free one


class DeleteSnippet(Delete, array_like=True, frozen=True, gc=False, tag=131):
    pass


class Snippets(NamedTable[Snippet]):
    section, row, rows_max = "snippets", Snippet, 10_000


def snippets(state: State) -> Snippets:
    return state.tables[Snippets]


SNIPPET_TYPE = named_resource_type("snippet", LEVEL_19, Snippets, PutSnippet, DeleteSnippet)
