"""Finds the applications whose definitions are not those that their owners may expect."""

from __future__ import annotations

from cluster.actors.applications.live_versions import active_workers
from cluster.actors.services_for_api import Services
from cluster.api.problems.finding import Finding, Findings, stored
from cluster.machine.applications.tables import Application, Owned
from cluster.machine.state import State


def application_problems(services: Services) -> Findings:
    state = services.raft.state
    for row in [*state.tables.applications.rows()]:
        if detail := services.registry.deployments.problems.get(row.name):
            facts = {"detail": detail}
            yield Finding("version_refused", (row.name,), stored(row.name), facts, owner=row.name)
        if row.pinned:
            yield _held_back_release(state, row)
        elif not row.releases:  # Otherwise an operator has chosen the version, and not a worker.
            yield from _stopped_definitions(state, row)
        yield None


def _held_back_release(state: State, row: Application) -> Finding | None:
    if (pinned := state.tables.versions.find(row.pinned)) is None:
        return None
    for version in state.tables.versions.of(row.name):
        is_newer = version.rank > pinned.rank and version.release_name != pinned.release_name
        if is_newer and any(active_workers(state, version)):
            facts = {"pinned": pinned.release_name, "newer": version.release_name}
            return Finding(
                "release_held_back", (row.name,), stored(row.name), facts, owner=row.name
            )
    return None


def _stopped_definitions(state: State, row: Application) -> Findings:
    if (current := state.tables.versions.find(row.current)) is None:
        return
    for owned in row.owned:
        if owned.stopped_ms and _is_still_stopped(state, owned):
            name = stored(owned.stored_as)
            yield Finding(
                f"{owned.kind}_stopped",
                (owned.stored_as,),
                name,
                {"app": stored(row.name), "release": current.release_name},
                link={"schedule": name} if owned.kind == "schedule" else {},
                since_ms=owned.stopped_ms,
                owner=row.name,
            )


def _is_still_stopped(state: State, owned: Owned) -> bool:
    if owned.kind != "schedule":
        return owned.kind == "rule"  # A template stays usable.
    schedule = state.tables.schedules.get(owned.stored_as)
    return owned.was_running and schedule is not None and bool(schedule.paused)
