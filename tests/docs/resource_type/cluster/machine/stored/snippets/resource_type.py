"""Declares the tables and commands of snippets."""

from cluster.machine.base.feature_levels import LEVEL_20
from cluster.machine.base.named_resources import named_resource_type
from cluster.machine.stored.snippets.commands import DeleteSnippet, PutSnippet
from cluster.machine.stored.snippets.tables import Snippets

SNIPPET_TYPE = named_resource_type("snippet", LEVEL_20, Snippets, PutSnippet, DeleteSnippet)
