"""The transactional outbox. The code is in `quorate.contrib.outbox`.

Names are imported lazily, because `outbox_table` needs SQLAlchemy.
"""

from typing import TYPE_CHECKING, Any

from quorate.contrib import outbox as _implementation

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

if TYPE_CHECKING:
    from quorate.contrib.outbox import (
        NotSubmitted,
        OutboxMissing,
        Relay,
        Written,
        outbox_table,
        submit,
        submit_sync,
        table_sql,
    )
else:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(_implementation, name)
