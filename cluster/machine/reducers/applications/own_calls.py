"""Records which tasks and workflows nothing but their own application has ever started.

A row is created when an application first declares a name. It is deleted for good by the first job
or run that does not come from one of the application's schedules or workflows. So a row is positive
evidence, and a name that was declared below feature level 17 has none.
"""

from collections.abc import Iterator

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import CalledKind, Key, OwnCall, Version


def _declared(versions: list[Version]) -> Iterator[Key]:
    for version in versions:
        yield from ((version.application, "task", name) for name in version.outline.tasks)
        yield from ((version.application, "workflow", name) for name in version.outline.graphs)


def follow_versions(state: State, before: list[Version], after: list[Version]) -> None:
    """Start the record of the names that an application newly declares, unless they already have
    unfinished work, and delete the record of the names that it has forgotten."""
    tables = state.tables
    old = set(_declared(before))
    new = set(_declared(after))
    for key in old - new:
        tables.own_calls.drop(key)
    added = sorted(new - old)
    has_workflow = any(kind == "workflow" for _, kind, _ in added)
    runs = {flow.name for flow in tables.workflows.by_id.values()} if has_workflow else set()
    for application, kind, name in added:
        if name not in (tables.task_names if kind == "task" else runs):
            tables.own_calls.put(OwnCall(application, kind, name))


def note_scheduled(state: State, kind: CalledKind, name: str, queue: str, schedule_id: str) -> None:
    owner, _ = state.tables.applications.owners.get(("schedule", schedule_id), ("", None))
    state.tables.own_calls.note(kind, name, queue, lambda application: application == owner)


def note_step(state: State, workflow: str, step_id: str, task: str, queue: str) -> None:
    """A step's job is an application's own if one of its versions declares that step."""

    def declares(application: str) -> bool:
        if prefix_owner(application) not in ("", prefix_owner(queue)):
            return False
        graphs = (each.outline.graphs for each in state.tables.versions.of(application))
        steps = (each[workflow].get(step_id) for each in graphs if workflow in each)
        return any(step is not None and step.task == task for step in steps)

    state.tables.own_calls.note("task", task, queue, declares)
