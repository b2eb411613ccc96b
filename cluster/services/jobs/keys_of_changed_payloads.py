"""Derives a job's limit keys and types again when a request gives the job another payload."""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.limits.argument_keys import key_changes
from cluster.machine.stored.jobs.rows import JobChanges, JobKey
from cluster.machine.views import JobView, ScheduleView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.declared_task_defaults import declared_argument_keys
from quorate.wire.parsing.value_types import types_after_edit


def with_kept_types(
    node: NodeParts, changes: JobChanges, old: JobView | ScheduleView
) -> JobChanges:
    """Adds the types of the parts that a new payload leaves unchanged."""
    types = old.spec.payload_types
    if changes.payload is None or not types or node.data_keys.needs_deleted_key(old.payload):
        return changes
    kept = types_after_edit(types, decrypt_payload(node, old.payload), changes.payload)
    return replace(changes, payload_types=kept or None)


def with_derived_changes(
    node: NodeParts, changes: JobChanges, old: JobView | ScheduleView, keys: Iterable[JobKey]
) -> JobChanges:
    """Adds the keys that follow from the new payload, and the types of its unchanged parts. `keys`
    are those that the job has so far."""
    if (payload := changes.payload) is None:
        return changes
    changes = with_kept_types(node, changes, old)
    task = old.spec.name
    declared = declared_argument_keys(node, task, changes.queue or old.spec.queue)
    if not declared and changes.queue:  # The job takes its keys along.
        declared = declared_argument_keys(node, task, old.spec.queue)
    if not declared:
        return changes
    old_payload = decrypt_payload(node, old.payload)
    return replace(changes, keys=key_changes(declared, keys, old_payload, payload))
