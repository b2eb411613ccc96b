"""Gives unchanged code one version, even if an earlier release stored it in another form.

Otherwise an upgrade of Quorate would look like new code: a worker without a release would count as
undeployed, and a rollback would not be recognised.
"""

from collections.abc import Iterator
from contextlib import suppress

from msgspec import DecodeError, json
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.services.applications.key_limits import key_limits_of, with_key_limits
from cluster.services.applications.manifest import version_without_outline
from cluster.services.base.errors import ProblemError
from quorate.wire.applications import (
    MANIFEST_BYTES_MAX,
    ManifestRequest,
    VersionRequest,
    has_exact_contracts,
    without_exact_contracts,
)


def as_stored[V: VersionRequest](node: NodeParts, name: str, request: V) -> V:
    """Returns the request with the manifest under which its code is stored. Raises ProblemError."""
    versions = node.raft.state.tables.versions
    if versions.find(version_without_outline(name, request).name) is not None:
        return request
    # The caller reports invalid options, and an earlier form that is too large was never stored.
    with suppress(DecodeError, ProblemError):
        for manifest in _earlier_forms(request.manifest):
            older = replace(request, manifest=manifest)
            if versions.find(version_without_outline(name, older).name) is not None:
                return older
    return request


def _earlier_forms(manifest: ManifestRequest) -> Iterator[ManifestRequest]:
    """Yields the manifest without exact contracts, and with the key limits in every task."""
    if has_exact_contracts(manifest):
        yield without_exact_contracts(manifest)
    limits = [*key_limits_of(manifest).values()]
    if limits and len(json.encode(limits)) * len(manifest.tasks) <= MANIFEST_BYTES_MAX:
        tasks = {name: with_key_limits(task, limits) for name, task in manifest.tasks.items()}
        yield replace(manifest, tasks=tasks)
