"""Read-only queries about an application's deploys, and the definitions that it owns."""

from cluster.machine.state import State
from cluster.machine.stored.applications.rows import OwnedKind, Version


def is_deployed(state: State, application: str) -> bool:
    """Return whether `apps deploy` chooses the current release, and not the live workers."""
    row = state.tables.applications.find(application)
    return row is not None and bool(row.releases)


def has_accepted(state: State, application: str, finding_id: str) -> bool:
    """Return whether the deploy of the current release has accepted a finding of its plan."""
    row = state.tables.applications.find(application)
    return row is not None and finding_id in row.accepted


def declaring_version(state: State, kind: OwnedKind, stored_as: str) -> Version | None:
    """Return the version from which a stored definition comes, if an application owns it."""
    applications = state.tables.applications
    if (found := applications.owners.get((kind, stored_as))) is None:
        return None
    owner, owned = found
    return state.tables.versions.find(owned.kept_for or applications.by_name[owner].current)
