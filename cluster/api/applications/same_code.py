"""Gives unchanged code one version, even if an earlier release stored it without exact contracts.

Otherwise an upgrade of Quorate would look like new code: a worker without a release would count as
undeployed, and a rollback would not be recognised.
"""

from __future__ import annotations

from typing import TypeVar

from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.api.applications.manifest import version_without_outline
from quorate.wire.applications import VersionRequest, has_exact_contracts, without_exact_contracts

V = TypeVar("V", bound=VersionRequest)


def as_stored(services: Services, name: str, request: V) -> V:
    """Returns the request with the manifest under which its code is stored. Raises ProblemError."""
    versions = services.raft.state.tables.versions
    is_stored = versions.find(version_without_outline(name, request).name) is not None
    if is_stored or not has_exact_contracts(request.manifest):
        return request
    older = replace(request, manifest=without_exact_contracts(request.manifest))
    return older if versions.find(version_without_outline(name, older).name) else request
