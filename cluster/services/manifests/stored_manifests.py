"""Reads the manifest that a version has stored."""

from contextlib import suppress

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.stored.applications.rows import Version
from cluster.services.base.errors import ProblemError
from quorate.wire import applications as wire
from quorate.wire import decoders


def manifest_text(node: NodeParts, version: Version) -> bytes:
    """Returns JSON, unless the version's key was deleted. Raises DataKeyMissing."""
    keys = node.data_keys
    if not keys.is_on:
        return version.manifest
    return keys.decrypt(version.manifest, keys.owner_of(version.name))


def stored_manifest(node: NodeParts, version: Version) -> wire.ManifestRequest:
    """Returns a version's manifest. Raises DataKeyMissing, or ProblemError if its key was
    deleted."""
    text = manifest_text(node, version)
    if not text.startswith(b"{"):
        detail = f"version {version.id} was encrypted with a key that has been deleted"
        raise ProblemError("conflict", detail)
    return decoders.decode(text, type=wire.ManifestRequest)


def readable_manifest(node: NodeParts, version: Version) -> wire.ManifestRequest:
    """Returns an empty manifest if the version's key is missing or deleted."""
    with suppress(ProblemError, DataKeyMissing):
        return stored_manifest(node, version)
    return wire.ManifestRequest()
