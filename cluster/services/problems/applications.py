"""Finds the applications whose definitions are not those that their owners may expect."""

from cluster.actors.applications.live_versions import active_workers
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.cells import directory
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Owned
from cluster.machine.stored.cells import tables as cells_tables
from cluster.services.applications.switch import OTHER_CELL_NOTE
from cluster.services.problems.finding import Finding, Findings, stored
from cluster.services.problems.releases import release_problems


def application_problems(node: NodeParts) -> Findings:
    state = node.raft.state
    for row in [*state.tables.applications.rows()]:
        if detail := node.registry.deployments.problems.get(row.name):
            facts = {"detail": detail}
            yield Finding("version_refused", (row.name,), stored(row.name), facts, owner=row.name)
        if row.pinned:
            yield _held_back_release(state, row)
        if not row.releases:  # `apps deploy` shows what stops, and covers all cells.
            yield from _stopped_definitions(state, row)
        else:
            yield from release_problems(node, row)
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
        if not owned.stopped_ms or not _is_still_stopped(state, owned):
            continue
        kind = f"{owned.kind}_stopped"
        facts = {"app": stored(row.name), "release": current.release_name}
        if there := _other_cell(state, row, owned):
            kind = "schedule_in_other_cell"
            facts |= {"here": directory.own_cell(state), "there": there}
        elif row.pinned:
            continue  # An operator has chosen the version, and not a worker.
        name = stored(owned.stored_as)
        yield Finding(
            kind,
            (owned.stored_as,),
            name,
            facts,
            link={"schedule": name} if owned.kind == "schedule" else {},
            since_ms=owned.stopped_ms,
            owner=row.name,
        )


def _other_cell(state: State, row: Application, owned: Owned) -> str:
    """Describes the cell of a stopped schedule that the code still declares, or returns ""."""
    if owned.kind != "schedule" or directory.identity(state) is None:
        return ""
    versions = filter(None, map(state.tables.versions.find, (row.current, *row.pools)))
    if not any(owned.name in each.outline.schedules for each in versions):
        return ""
    schedule = state.tables.schedules[owned.stored_as]
    cell = directory.owner_of(state, schedule.spec.queue) or cells_tables.HOME
    if cell != directory.own_cell(state):
        return f"the cell {cell}"
    return "the cell of its new queue" if schedule.note == OTHER_CELL_NOTE else ""


def _is_still_stopped(state: State, owned: Owned) -> bool:
    if owned.kind != "schedule":
        return owned.kind == "rule"  # A template stays usable.
    schedule = state.tables.schedules.get(owned.stored_as)
    return owned.was_running and schedule is not None and bool(schedule.paused)
