"""Keeps requests from replacing or deleting the definitions that an application declares."""

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.applications.rows import OwnedKind
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError


def declaring_application(node: NodeParts, kind: OwnedKind, name: str) -> str:
    """Returns the application whose current code declares this definition, or ""."""
    owner, owned = node.raft.state.tables.applications.owners.get((kind, name), ("", None))
    if owned is not None and not owned.stopped_ms:
        return owner
    return node.registry.deployments.claims.get((kind, name), "")


def require_deletable(node: NodeParts, kind: OwnedKind, name: str) -> None:
    """Raises ProblemError if an application declares the definition. Propose the deletion without
    awaiting anything in between."""
    if owner := declaring_application(node, kind, name):
        raise _owned_error(kind, name, owner, "Remove it from that application's code")


def require_replaceable(node: NodeParts, kind: OwnedKind, name: str) -> None:
    """Raises ProblemError if an application owns the definition. One that has left the code stays
    reserved, because a rollback brings it back."""
    owner, _ = node.raft.state.tables.applications.owners.get((kind, name), ("", None))
    if owner := owner or declaring_application(node, kind, name):
        advice = f"Change it in that application's code, or give your {kind} another name"
        raise _owned_error(kind, name, owner, advice)


def _owned_error(kind: OwnedKind, name: str, owner: str, advice: str) -> ProblemError:
    owner = without_tenant(owner)
    return ProblemError(
        "conflict",
        f"The {kind} {without_tenant(name)} belongs to the application {owner}. Nothing was "
        f"changed. {advice}. If that application is gone, run `quorate apps delete {owner}`.",
    )
