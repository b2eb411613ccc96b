"""Reads the manifest that a version has stored."""

from __future__ import annotations

from contextlib import suppress

from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.services_for_api import Services
from cluster.api.errors import ProblemError
from cluster.machine.applications.tables import Version
from quorate.wire import applications as wire
from quorate.wire import decoders


def manifest_text(services: Services, version: Version) -> bytes:
    """Returns JSON, unless the version's key was deleted. Raises KeyMissing."""
    keys = services.data_keys
    if not keys.is_on:
        return version.manifest
    return keys.decrypt(version.manifest, keys.owner_of(version.name))


def stored_manifest(services: Services, version: Version) -> wire.ManifestRequest:
    """Returns a version's manifest. Raises KeyMissing, or ProblemError if its key was deleted."""
    text = manifest_text(services, version)
    if not text.startswith(b"{"):
        detail = f"version {version.id} was encrypted with a key that has been deleted"
        raise ProblemError("conflict", detail)
    return decoders.decode(text, type=wire.ManifestRequest)


def readable_manifest(services: Services, version: Version) -> wire.ManifestRequest:
    """Returns an empty manifest if the version's key is missing or deleted."""
    with suppress(ProblemError, DataKeyMissing):
        return stored_manifest(services, version)
    return wire.ManifestRequest()
