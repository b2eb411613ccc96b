"""Records which tasks and workflows nothing but their own application has ever started.

A row is created when an application first declares a name. It is deleted for good by the first job
or run that does not come from one of the application's schedules or workflows. So a row is positive
evidence, and a name that was declared below feature level 17 has none.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.applications.tables import Version
from cluster.machine.base.reducer_registry import KeyedTable
from cluster.machine.base.tenant_row_quotas import prefix_owner

if TYPE_CHECKING:
    from cluster.machine.state import State

CalledKind = Literal["task", "workflow"]
Key = tuple[str, CalledKind, str]


class OwnCall(Struct, array_like=True, frozen=True, gc=False):
    """`has_run` says that the application has started the task or workflow at least once."""

    application: str
    kind: CalledKind
    name: str
    has_run: bool = False

    @property
    def key(self) -> Key:
        return self.application, self.kind, self.name


class OwnCalls(KeyedTable[Key, OwnCall]):
    """Invariant: a stored version of its application declares the name of each row. `tasks` and
    `workflows` have the applications with a row, by name."""

    section, row = "own_calls", OwnCall

    def __init__(self) -> None:
        super().__init__()
        self.tasks: dict[str, set[str]] = {}
        self.workflows: dict[str, set[str]] = {}

    def _index(self, kind: CalledKind) -> dict[str, set[str]]:
        return self.tasks if kind == "task" else self.workflows

    def find(self, key: Key) -> OwnCall | None:
        return self._rows.get(key)

    def put(self, row: OwnCall) -> None:
        self._rows[row.key] = row
        self._index(row.kind).setdefault(row.name, set()).add(row.application)

    def drop(self, key: Key) -> None:
        application, kind, name = key
        if self._rows.pop(key, None) is not None:
            index = self._index(kind)
            index[name].remove(application)
            if not index[name]:
                del index[name]

    def note(
        self,
        kind: CalledKind,
        name: str,
        queue: str,
        is_own: Callable[[str], bool] = lambda application: False,
    ) -> None:
        """Record a new job or run. An application without a tenant may serve any tenant's queue."""
        for application in sorted(self._index(kind).get(name, ())):
            row = self._rows[application, kind, name]
            if is_own(application):
                if not row.has_run:
                    self.put(replace(row, has_run=True))
            elif prefix_owner(application) in ("", prefix_owner(queue)):
                self.drop(row.key)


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
