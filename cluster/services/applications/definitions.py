"""Compares the definitions of manifests, and unites the manifests of split pools."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from msgspec import json

from cluster.actors.applications.graph_differences import json_digest
from cluster.services.applications.key_limits import with_key_limits
from quorate.wire.applications import DeclaredTaskRequest, ManifestRequest

KINDS = ("task", "schedule", "rule", "template", "workflow")
NAMES_SHOWN_MAX = 10


class DefinitionKey(NamedTuple):
    kind: str
    name: str


Definitions = dict[DefinitionKey, Any]


def definitions_of(manifest: ManifestRequest) -> Definitions:
    """Leaves out the key limits, because they do not belong to the task that lists them."""
    return {
        DefinitionKey(kind, name): with_key_limits(definition, ()) if kind == "task" else definition
        for kind in KINDS
        for name, definition in getattr(manifest, f"{kind}s").items()
    }


def manifest_with(definitions: Mapping[DefinitionKey, Any]) -> ManifestRequest:
    manifest = ManifestRequest()
    for (kind, name), definition in definitions.items():
        getattr(manifest, f"{kind}s")[name] = definition
    return manifest


def are_same(one: object, other: object) -> bool:
    """Ignores the order of fields. It also ignores a task's schemas, which depend on the versions
    of libraries, and which each worker checks for itself."""
    return one == other or _digest(one) == _digest(other)


def _digest(definition: object) -> str:
    if isinstance(definition, DeclaredTaskRequest):
        parameters = [(each.name, each.optional) for each in definition.parameters]
        definition = definition.options, parameters
    return json_digest(json.encode(definition))


def describe(keys: Iterable[DefinitionKey]) -> str:
    """Returns a text such as `the rule bill, the schedule sync`."""
    names = [f"the {kind} {name}" for kind, name in sorted(keys)]
    text = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        text += f" and {len(names) - NAMES_SHOWN_MAX:,} more"
    return text
