"""Keeps requests from replacing or deleting the definitions that an application declares."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.errors import ProblemError
from cluster.machine.applications.tables import OwnedKind


def declaring_application(services: Services, kind: OwnedKind, name: str) -> str:
    """Returns the application whose current code declares this definition, or ""."""
    owner, owned = services.raft.state.tables.applications.owners.get((kind, name), ("", None))
    if owned is not None and not owned.stopped_ms:
        return owner
    return services.registry.deployments.claims.get((kind, name), "")


def require_deletable(services: Services, kind: OwnedKind, name: str) -> None:
    """Raises ProblemError if an application declares the definition. Propose the deletion without
    awaiting anything in between."""
    if owner := declaring_application(services, kind, name):
        raise _owned_error(kind, name, owner, "Remove it from that application's code")


def require_replaceable(services: Services, kind: OwnedKind, name: str) -> None:
    """Raises ProblemError if an application owns the definition. One that has left the code stays
    reserved, because a rollback brings it back."""
    owner, _ = services.raft.state.tables.applications.owners.get((kind, name), ("", None))
    if owner := owner or declaring_application(services, kind, name):
        advice = f"Change it in that application's code, or give your {kind} another name"
        raise _owned_error(kind, name, owner, advice)


def _owned_error(kind: OwnedKind, name: str, owner: str, advice: str) -> ProblemError:
    owner = without_tenant(owner)
    return ProblemError(
        "conflict",
        f"The {kind} {without_tenant(name)} belongs to the application {owner}. Nothing was "
        f"changed. {advice}. If that application is gone, run `quorate apps delete {owner}`.",
    )
