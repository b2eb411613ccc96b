"""Declares the tables and commands of the declarations of tasks."""

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_17
from cluster.machine.base.named_resources import named_resource_type
from cluster.machine.stored.tasks.commands import DeleteDeclaration, PutDeclaration
from cluster.machine.stored.tasks.rows import Declaration
from cluster.machine.stored.tasks.tables import Declarations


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
