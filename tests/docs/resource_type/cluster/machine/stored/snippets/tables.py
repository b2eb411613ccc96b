"""The tables of snippets."""

from cluster.machine.base.named_resources import NamedTable
from cluster.machine.stored.snippets.rows import Snippet


class Snippets(NamedTable[Snippet]):
    section = "snippets"
    row = Snippet
    rows_max = 10_000
