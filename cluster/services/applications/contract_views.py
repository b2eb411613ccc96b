"""Turns the contracts in a manifest into one JSON Schema for each payload and result."""

from typing import Any

from msgspec import UNSET, Raw, UnsetType, json

from cluster.actors.applications.call_comparison import exact_form, written_result
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.stored.applications.rows import Version
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire import applications as wire
from quorate.wire import decoders
from quorate.wire.contracts import Contract
from quorate.wire.parsing.nesting_depth import is_too_deep

Schema = dict[str, Any]

REFERENCE = b'"$ref":"#/$defs/'


async def contracts_view(node: NodeParts, version: Version) -> wire.ContractsView:
    slicer = TimeSlicer(node.clock)
    tasks = {}
    for name, task in stored_manifest(node, version).tasks.items():
        if not PRINCIPAL.get().sees(version.outline.tasks[name].queue):
            continue
        queue = without_tenant(version.outline.tasks[name].queue)
        payload = _payload_schema(exact_form(task))
        tasks[name] = wire.TaskContractView(queue, payload, _parsed(written_result(task)))
        await slicer.step()
    return wire.ContractsView(version.id, version.release or None, tasks)


def _parsed(text: Raw | UnsetType) -> Schema | None:
    """A manifest may have any JSON in place of a schema."""
    if text is UNSET or is_too_deep(bytes(text)):
        return None
    try:
        schema = decoders.decode(text, type=Schema)
    except ValueError:
        return None
    return schema if isinstance(schema.get("$defs", {}), dict) else None


def _payload_schema(task: wire.DeclaredTaskRequest) -> Schema | None:
    if task.has_framework_payload or not task.contract:
        return None
    if len(task.parameters) == 1 and Contract.parse(task.contract).names:
        return _parsed(task.parameters[0].schema)  # The payload is the argument.
    payload: Schema = {"type": "object", "properties": {}, "required": []}
    definitions: Schema = {}
    for position, parameter in enumerate(task.parameters):
        if (schema := _parsed(parameter.schema)) is None:
            return None
        schema = _move_definitions(schema, f"{position}.", definitions)
        # The schema of `**kwargs` describes either each value or all of them, so it is left open.
        if parameter.name.startswith("*"):
            payload["additionalProperties"] = True
            continue
        payload["properties"][parameter.name] = schema
        if not parameter.optional:
            payload["required"].append(parameter.name)
    return payload | {"$defs": definitions} if definitions else payload


def _move_definitions(schema: Schema, prefix: str, definitions: Schema) -> Schema:
    """Moves a parameter's `$defs` to the payload's. The prefix keeps their names distinct."""
    text = json.encode(schema).replace(REFERENCE, REFERENCE + prefix.encode())
    renamed = decoders.decode(text, type=Schema)
    definitions.update((prefix + name, each) for name, each in renamed.pop("$defs", {}).items())
    return renamed
