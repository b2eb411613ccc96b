"""Turns a `callers:` finding into a note, if the cluster has recorded that there are no callers.

The note needs at least one job, and the application's own schedules and workflows must have created
every job since the task was declared. The finding stays for a task that has never run, because its
callers may be rare. So renaming a workflow step that has never run can need `--accept
callers:TASK`. The finding also stays if an otherwise unchanged step has new parameters, because an
earlier step on the old release may write its input.

Each cell keeps its own record. A deploy passes if a cell without jobs of the task has the finding
and another cell has the note.
"""

from cluster.machine.state import State
from cluster.machine.stored.applications.rows import CalledKind
from quorate.wire.applications import FindingView


class CallerRecord:
    """Collects the findings of one plan by what `machine.reducers.applications.own_calls` says of
    them."""

    def __init__(self, state: State, application: str) -> None:
        self._table = state.tables.own_calls
        self._application = application
        self._notes: dict[tuple[str, CalledKind], str] = {}
        self._silent: set[str] = set()
        self._called: set[str] = set()

    def excuses(self, kind: CalledKind, name: str, finding: FindingView) -> bool:
        """Returns whether the finding has become a note. Silence is no evidence."""
        row = self._table.find((self._application, kind, name))
        if row is None or not row.has_run:
            (self._called if row is None else self._silent).add(finding.id)
            return False
        self._notes.setdefault(
            (finding.id, kind),
            f"{finding.text}, but only the application's own schedules and workflows have "
            f"started {name} since its declaration",
        )
        return True

    def keep(self, finding: FindingView) -> None:
        """Notes a finding that no record can excuse."""
        self._called.add(finding.id)

    @property
    def notes(self) -> list[str]:
        return [*self._notes.values()]

    @property
    def excused_ids(self) -> list[str]:
        return sorted({finding_id for finding_id, _ in self._notes})

    @property
    def silent_ids(self) -> list[str]:
        return sorted(self._silent - self._called)
