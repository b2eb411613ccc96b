"""/v1/snippets: texts that jobs are made from."""

from __future__ import annotations

from ...wire.snippets import SnippetRequest, SnippetView
from .base import Named


class Snippets(Named[SnippetView]):
    path, view, request = "snippets", SnippetView, SnippetRequest
