"""The tables of the declarations of tasks."""

from typing import Any

from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.stored.tasks.rows import Declaration
from cluster.machine.stored.tenants.task_names import qualified_task_name


def row_name(tenant: str, task: str) -> str:
    """Return the row name for a tenant's task. Task names may contain dots, so a colon separates
    the task `red.charge`, which belongs to no tenant, from the task `charge` of tenant `red`."""
    return f"{tenant}.:{task}" if tenant else f":{task}"


def _settings_name(name: str) -> str:
    """Return the name that pauses and limits use for the task of this row."""
    prefix, _, task = name.partition(":")
    return qualified_task_name(prefix.removesuffix("."), task) if prefix else task


class Declarations(NamedTable[Declaration]):
    """The table of declarations. `tasks` maps the names that pauses and limits use to row names, so
    that one list can show all three. `writes` is a local counter by which the leader detects
    changes."""

    section, row, rows_max = "declarations", Declaration, 10_000

    def __init__(self) -> None:
        super().__init__()
        self.tasks = PaginatedDict[str, str]()
        self.writes = 0
        self.with_limits: dict[str, Declaration] = {}
        self.changed = ChangeFlag()

    def put(self, row: Any) -> None:
        super().put(row)
        self.tasks[_settings_name(row.name)] = row.name
        self.writes += 1
        self._index_limits(row)

    def drop(self, name: str) -> None:
        super().drop(name)
        self.tasks.pop(_settings_name(name), None)
        self.writes += 1
        self._index_limits(Declaration(name, b""))

    def _index_limits(self, row: Declaration) -> None:
        self.changed.is_set = True
        self.with_limits.pop(row.name, None)
        if row.scopes:
            self.with_limits[row.name] = row
