"""`quorate snippets`: list, show, set and delete snippets."""

from ..wire.snippets import SnippetRequest
from .generated_crud_commands import add_delete, add_list, add_set, add_show
from .options import Subparsers


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "snippets", ("name", "version", "changed_at"), "list the snippets")
    add_show(verbs, "snippets", "show one snippet")
    add_set(verbs, "snippets", SnippetRequest)
    add_delete(verbs, "snippets", "delete one snippet")
