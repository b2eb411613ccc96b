"""Says which work a worker's code may take, from what its application has recorded."""

from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING

from cluster.machine.stored.applications.rows import application_of
from quorate.wire.applications import VERSION_LABEL

if TYPE_CHECKING:
    from cluster.machine.state import State


class Standing(Enum):
    CURRENT = "current"  # It gets work first.
    CANARY = "canary"  # It gets work as the current release does.
    EARLIER = "earlier"  # It takes what the current release does not fit, or has no free slot for.
    RETIRED = "retired"  # It takes only what the current release does not fit, or what names it.
    UNDEPLOYED = "undeployed"  # It takes only the jobs that name its release.


def standing_of(state: State, labels: Mapping[str, str]) -> Standing:
    """Return the standing of a worker. It depends only on the label for its version, and
    changes only when `Applications.writes` does."""
    version = labels.get(VERSION_LABEL, "")
    row = state.tables.applications.find(application_of(version))
    if row is None or row.current in ("", version):
        return Standing.CURRENT
    stored = state.tables.versions.find(version)
    if row.releases:
        recorded = None if stored is None else row.state_of(stored.release_name)
        return Standing(recorded or "undeployed")
    if stored is not None and stored.release and version in row.pools:
        return Standing.CURRENT
    return Standing.CANARY if row.pinned else Standing.EARLIER


def current_versions(state: State, application: str) -> tuple[str, ...]:
    """Return the names of the current release's versions, beginning with the current version. Split
    pools have several, and the version that was deployed for them may never have a worker."""
    row = state.tables.applications.find(application)
    if row is None or not row.current:
        return ()
    others = (
        each.name
        for each in state.tables.versions.of(application)
        if each.name != row.current
        if standing_of(state, {VERSION_LABEL: each.name}) is Standing.CURRENT
    )
    return (row.current, *others)
