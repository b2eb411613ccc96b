"""Calls functions after a SQLAlchemy session has committed, as Django's `on_commit` does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import await_only

from ...errors import QuorateError
from .commit_errors import CommitErrors

INFO_KEY = "quorate_after_commit"
Callback = Callable[[], None]


def session_of(given: Any) -> tuple[Session | None, bool]:
    """Returns the blocking session behind any kind of session, and whether `given` is async."""
    is_scoped = isinstance(given, scoped_session) or hasattr(given, "session_factory")
    target = given() if is_scoped else given
    session = getattr(target, "sync_session", target)
    return session if isinstance(session, Session) else None, session is not target


def wait_in_commit(function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Awaits a function inside `await session.commit()`, whose events are plain functions."""
    return await_only(function(*args))


def call_after_commit(session: Session, callback: Callback) -> bool:
    """Calls `callback` after the commit, unless its transaction or savepoint rolls back. Returns
    False, and does nothing, if no transaction is open."""
    _refuse_outer_transaction(session)
    if not session.in_transaction():
        return False
    if INFO_KEY not in session.info:
        session.info[INFO_KEY] = Callbacks(session)
    session.info[INFO_KEY].waiting.setdefault(_innermost(session), []).append(callback)
    return True


def _refuse_outer_transaction(session: Session) -> None:
    """Raises QuorateError if the session's commit leaves a transaction open. That transaction
    cannot be followed, because a connection reports its commit before it is made."""
    root = session.get_transaction()
    joined = [] if root is None else [*root._connections.values()]
    committed = [transaction for _, transaction, commits, _ in joined if commits]
    binds = [session.bind, *getattr(session, "binds", {}).values()]
    for bind in binds + [connection for connection, *_ in joined]:
        outer = bind.get_transaction() if isinstance(bind, Connection) else None
        if outer is not None and outer not in committed:
            raise QuorateError(
                "after_commit() cannot follow a session inside an outer transaction of its "
                "connection, so the job is not submitted. Let the session begin the transaction, "
                "submit after the outer commit, or use the outbox"
            )


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


class Callbacks:
    """The callbacks of one session, by their transaction or savepoint."""

    def __init__(self, session: Session) -> None:
        self.waiting: dict[SessionTransaction | None, list[Callback]] = {}
        self._committed: SessionTransaction | None = None
        event.listen(session, "after_commit", self._on_commit)
        event.listen(session, "after_transaction_end", self._on_end)

    def _on_commit(self, session: Session) -> None:
        self._committed = _innermost(session)

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        """Runs once the session has released its connection, and can be used again."""
        callbacks = self.waiting.pop(transaction, [])
        is_committed = transaction is self._committed
        if not is_committed:
            return
        self._committed = None
        if transaction.parent is not None:
            self.waiting.setdefault(_innermost(session), []).extend(callbacks)
            return
        if callbacks:
            _refuse_outer_transaction(session)  # It may have begun after the submission.
        errors = CommitErrors()
        for callback in callbacks:
            errors.call(callback)
        errors.raise_first()
