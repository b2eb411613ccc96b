"""/v1/snippets: texts that jobs are made from."""

from ...wire.snippets import SnippetRequest, SnippetView
from .base import CrudResource


class Snippets(CrudResource[SnippetView]):
    path, view, request = "snippets", SnippetView, SnippetRequest
