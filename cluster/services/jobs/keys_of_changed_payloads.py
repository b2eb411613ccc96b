"""Reads a job's limit keys again when a request gives the job another payload."""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.jobs.keys.argument_keys import key_changes
from cluster.machine.jobs.keys.limit_key_table import JobKey
from cluster.machine.shared_value_types import JobChanges
from cluster.machine.views import JobView, ScheduleView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.declared_task_defaults import declared_argument_keys


def with_key_changes(
    node: NodeParts, changes: JobChanges, old: JobView | ScheduleView, keys: Iterable[JobKey]
) -> JobChanges:
    """Adds the keys that follow from the new payload. `keys` are those that the job has so far."""
    if changes.payload is None:
        return changes
    task = old.spec.name
    declared = declared_argument_keys(node, task, changes.queue or old.spec.queue)
    if not declared and changes.queue:  # The job takes its keys along.
        declared = declared_argument_keys(node, task, old.spec.queue)
    if not declared:
        return changes
    old_payload = decrypt_payload(node, old.payload)
    return replace(changes, keys=key_changes(declared, keys, old_payload, changes.payload))
