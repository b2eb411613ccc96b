"""Finds the tasks that a stored version of an application has declared as sharded."""

from contextlib import suppress
from functools import lru_cache

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.services.manifests.stored_manifests import manifest_text
from quorate.wire import decoders
from quorate.wire.applications import ManifestRequest
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.shard_rules import (
    Paths,
    sharded_paths,
)

_decode_options = decoders.decoder(TaskOptions).decode


def options_with_shards(manifest: ManifestRequest) -> dict[str, TaskOptions]:
    """Returns the options of the tasks that have `shard_by`. The manifest must be valid."""
    texts = {name: bytes(task.options) for name, task in manifest.tasks.items()}
    found = {name: _decode_options(text) for name, text in texts.items() if b"shard_by" in text}
    return {name: options for name, options in found.items() if options.shard_by}


def sharded_tasks(manifest: ManifestRequest, key: str) -> dict[str, Paths]:
    tasks = options_with_shards(manifest).items()
    return {name: paths for name, options in tasks if (paths := sharded_paths(options, key))}


def is_sharded_in_some_version(node: NodeParts, task: str, key: str) -> bool:
    """Looks at all stored versions of the applications without a tenant."""
    for version in node.raft.state.tables.versions.rows():
        if task not in version.outline.tasks or prefix_owner(version.name):
            continue
        with suppress(DataKeyMissing):
            if task in _sharded_in_text(manifest_text(node, version), key):
                return True
    return False


@lru_cache(maxsize=32)
def _sharded_in_text(manifest: bytes, key: str) -> frozenset[str]:
    if not manifest.startswith(b"{"):
        return frozenset()
    return frozenset(sharded_tasks(decoders.decode(manifest, type=ManifestRequest), key))
