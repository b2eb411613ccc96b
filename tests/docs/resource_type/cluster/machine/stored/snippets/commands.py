"""The commands for snippets."""

from cluster.machine.base.named_resources import Delete, Put
from cluster.machine.stored.snippets.rows import Snippet


class PutSnippet(Put[Snippet], array_like=True, frozen=True, gc=False, tag=130):
    pass  # a tag that no command has had: if one has it, the import fails and names a free one


class DeleteSnippet(Delete, array_like=True, frozen=True, gc=False, tag=131):
    pass
