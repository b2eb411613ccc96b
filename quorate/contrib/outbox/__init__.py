"""The transactional outbox: jobs that commit or roll back together with the application's data.

`task.submit(..., outbox=connection)` inserts the job into a table of the user's database. After the
commit, a `Relay` submits it to the cluster exactly once, and in order for jobs with the same key.
`row_claims.py` states these invariants and lists the states of a row.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .placeholder_handles import NotSubmitted, Written
    from .relay import Relay
    from .sqlalchemy_metadata import outbox_table
    from .submit_to_outbox import submit, submit_sync
    from .table import OutboxMissing, table_sql

_MODULE_BY_NAME = {
    "Relay": "relay",
    "submit": "submit_to_outbox",
    "submit_sync": "submit_to_outbox",
    "OutboxMissing": "table",
    "outbox_table": "sqlalchemy_metadata",
    "table_sql": "table",
    "NotSubmitted": "placeholder_handles",
    "Written": "placeholder_handles",
}


if not TYPE_CHECKING:  # With `__getattr__`, a type checker would accept misspelt names.

    def __getattr__(name: str) -> Any:
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(importlib.import_module(f".{_MODULE_BY_NAME[name]}", __name__), name)
        globals()[name] = value
        return value


__all__ = [
    "NotSubmitted",
    "OutboxMissing",
    "Relay",
    "Written",
    "outbox_table",
    "submit",
    "submit_sync",
    "table_sql",
]
