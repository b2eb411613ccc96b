"""Records which transactions have only read, so that `after_commit` can ignore their errors.

PostgreSQL answers no query in a failed transaction, and the failure may precede the program's first
call of `after_commit`. The recording therefore starts when a task is declared.

Invariant: a transaction that began before the recording counts as one that has written.
"""

from __future__ import annotations

import re
import sys
from functools import cache, lru_cache
from typing import Any
from weakref import WeakSet

# Comments, quoted texts and row locks, whose words are no commands.
IGNORED = re.compile(
    r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|`[^`]*`|\bFOR\s+(NO\s+KEY\s+)?UPDATE\b""", re.S
)
READING_COMMAND = re.compile(
    r"[\s(]*($|(SELECT|WITH|VALUES|TABLE|SHOW|SET|RESET|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b)"
)
WRITING_WORD = re.compile(r"\b(INSERT|UPDATE|DELETE|MERGE|INTO)\b")
CACHED_CHARACTERS_MAX = 8_000

# The connections of SQLAlchemy whose current transaction has only read.
reading_connections: WeakSet[Any] = WeakSet()


def is_read(statement: object) -> bool:
    """Whether this SQL changes no data. A function that a SELECT calls is assumed to only read."""
    if not isinstance(statement, str):
        return False
    if len(statement) > CACHED_CHARACTERS_MAX:
        return _is_read.__wrapped__(statement)
    return _is_read(statement)


@lru_cache(maxsize=256)
def _is_read(statement: str) -> bool:
    code = IGNORED.sub(" ", statement.upper())
    return all(map(READING_COMMAND.match, code.split(";"))) and not WRITING_WORD.search(code)


def start_recording() -> None:
    """Starts the recording in those frameworks that the program has imported."""
    if "sqlalchemy.orm.session" in sys.modules:
        _record_in_sqlalchemy()
    if "django.db.utils" in sys.modules:
        _record_in_django()


@cache
def _record_in_sqlalchemy() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    def on_begin(session: Session, transaction: Any, connection: Any) -> None:
        has_binds = getattr(session, "binds", True)  # SQLAlchemy 2.0 does not tell.
        is_routing = has_binds or type(session).get_bind is not Session.get_bind
        if connection.engine is session.bind and not is_routing:
            return  # The statements of a session with one database pay nothing.
        if transaction.parent is None:
            reading_connections.add(connection)
            event.listen(connection, "before_cursor_execute", _on_statement)

    event.listen(Session, "after_begin", on_begin, insert=True)


def _on_statement(connection: Any, cursor: object, statement: str, *_: object) -> None:
    if connection in reading_connections and not is_read(statement):
        reading_connections.discard(connection)


def django_connections() -> list[Any]:
    """Returns this thread's connections. Django before 4.1 also returns the unused ones."""
    from django import VERSION
    from django.db import connections

    return [*(connections.all() if VERSION < (4, 1) else connections.all(initialized_only=True))]


@cache
def _record_in_django() -> None:
    from django.db import connections
    from django.db.backends.signals import connection_created

    connection_created.connect(_on_django_connection)
    if "settings" in vars(connections):  # Reading them earlier would freeze incomplete settings.
        for connection in django_connections():
            _on_django_connection(connection)


def _on_django_connection(connection: Any, **_: object) -> None:
    from django.db import connections

    if len(connections.settings) > 1:
        from .django_commits import watch

        watch(connection)
