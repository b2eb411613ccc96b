"""Declarations: the options that workers have declared for their tasks.

The API fills them into a request before it proposes the jobs, so the log holds each job's final
options: see `cluster.services.jobs.declared_task_defaults`. The state machine reads only the paths
of limit keys (`jobs/keys/argument_keys.py`) and the limits (`limits/limit_sources.py`).
"""

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.access.tenant_task_names import qualified_task_name
from cluster.machine.base.change_flag import ChangeFlag
from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_17
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    Put,
    ResourceName,
    named_resource_type,
)
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.limits.table import Limit

if TYPE_CHECKING:
    from cluster.machine.state import State

DEFINITION_BYTES_MAX = 16 << 10  # before encryption


class LimitScope(Struct, array_like=True, frozen=True, gc=False):
    """The limits that one program declares for a task in some queues. `name` tells programs apart.
    Each limit has the name under which an operator would limit its task or key."""

    name: str
    queues: tuple[str, ...]
    limits: tuple[Limit, ...] = ()


class Declaration(Struct, array_like=True, frozen=True, gc=False):
    """The declared options of one task of one tenant. `name` comes from `row_name`. `definition` is
    JSON that the API writes. It is encrypted for tenants with a key, because follow-up jobs
    have payloads. If a program without a name declares a limit, `scopes` has an entry for each
    variant of such programs."""

    name: ResourceName
    definition: Annotated[bytes, Meta(max_length=4 * DEFINITION_BYTES_MAX)]
    version: Count = 0
    changed_ms: Ms = 0
    scopes: tuple[LimitScope, ...] = ()


def row_name(tenant: str, task: str) -> str:
    """Return the row name for a tenant's task. Task names may contain dots, so a colon separates
    the task `red.charge`, which belongs to no tenant, from the task `charge` of tenant `red`."""
    return f"{tenant}.:{task}" if tenant else f":{task}"


def _settings_name(name: str) -> str:
    """Return the name that pauses and limits use for the task of this row."""
    prefix, _, task = name.partition(":")
    return qualified_task_name(prefix.removesuffix("."), task) if prefix else task


class PutDeclaration(Put[Declaration], array_like=True, frozen=True, gc=False, tag=218):
    pass


class DeleteDeclaration(Delete, array_like=True, frozen=True, gc=False, tag=219):
    pass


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


def declarations(state: State) -> Declarations:
    return state.tables[Declarations]


def _audit_fields(row: Declaration) -> dict[str, int]:
    return {"version": row.version}


DECLARATION_TYPE = named_resource_type(
    "declaration",
    LEVEL_12,
    Declarations,
    PutDeclaration,
    DeleteDeclaration,
    shown=_audit_fields,
    later={LEVEL_17: ("Declaration.scopes",)},
    sealed={PutDeclaration: ("definition",)},
)
