"""Holds jobs until a SQLAlchemy session has committed."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import await_only

from ...errors import QuorateError
from . import transaction_status
from .held_jobs import (
    COMMIT_FAILED,
    ROLLED_BACK_BY_DATABASE,
    HeldJobs,
    Loss,
    Send,
    submit_committed,
)
from .read_only_transactions import reading_connections

if TYPE_CHECKING:
    from ...application.app import Scheduler

WATCHER = "_quorate_watcher"  # an attribute of the session, because sessions may copy their `info`
NOT_COMMITTED = Loss(
    "the session's transaction ended without a commit",
    "Call session.commit() after the submission, or session.rollback() if the work has failed. "
    "Reading an attribute or a row opens a new transaction, so if your data is already "
    "committed, submit without after_commit()",
)
CLOSED_BY_EXCEPTION = Loss(
    "the session was closed after an exception, and did not commit",
    "If that is intended, use `with session.begin():` or call session.rollback()",
)
OUTER_TRANSACTION = Loss(
    "the session's connection has an outer transaction",
    "Let the session begin the transaction, or submit after the outer commit",
)


def session_of(given: Any) -> tuple[Session | None, bool]:
    """Returns the blocking session behind any kind of session, and whether `given` is async."""
    is_scoped = isinstance(given, scoped_session) or hasattr(given, "session_factory")
    target = given() if is_scoped else given
    session = getattr(target, "sync_session", target)
    return session if isinstance(session, Session) else None, session is not target


def hold(session: Session, held: HeldJobs, is_async: bool) -> bool:
    """Holds the jobs until the session commits. Returns False, and does nothing, if there is
    nothing to wait for."""
    _refuse_outer_transaction(session, [held])
    if not session.in_transaction():
        return False
    is_idle = _is_in_autocommit(session) and not (session.new or session.dirty or session.deleted)
    if is_idle and not _may_write_elsewhere(session):
        return False
    if not hasattr(session, WATCHER):
        setattr(session, WATCHER, SessionWatcher(session))
    getattr(session, WATCHER).add(session, held, is_async, is_idle=is_idle)
    return True


def _refuse_outer_transaction(session: Session, jobs: list[HeldJobs]) -> None:
    """Raises QuorateError if the session's commit leaves a transaction open. That transaction
    cannot be followed, because a connection reports its commit before it is made."""
    if not any(held.app.client.has_outbox for held in jobs):
        return  # With the in-memory client, the outer transaction only isolates a test.
    root = session.get_transaction()
    joined = [] if root is None else [*root._connections.values()]
    committed = [transaction for _, transaction, commits, _ in joined if commits]
    for bind in _binds_of(session):
        outer = bind.get_transaction() if isinstance(bind, Connection) else None
        if outer is not None and outer not in committed:
            raise QuorateError(
                "after_commit() cannot follow a session inside an outer transaction of its "
                "connection, so the job is not submitted. Let the session begin the transaction, "
                "submit after the outer commit, or use the outbox"
            )


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _connections_of(session: Session) -> set[Connection]:
    root = session.get_transaction()
    joined = [] if root is None else root._connections.values()
    return {connection for connection, *_ in joined}


def _binds_of(session: Session) -> list[Any]:
    """Returns the engines and connections that the session is configured with or has used."""
    binds = [session.bind, *getattr(session, "binds", {}).values(), *_connections_of(session)]
    return [bind for bind in binds if bind is not None]


def _can_fail_harmlessly(session: Session, connection: Connection) -> bool:
    """Whether the connection has only read, and the session's changes are in another database.
    If no write is known, the main database may have had one that looks like a read."""
    if connection not in reading_connections:
        return False
    if session.bind is not None and session.bind.engine is not connection.engine:
        return True
    return any(other not in reading_connections for other in _connections_of(session))


def _listen(session: Session, name: str, listener: Callable[..., None]) -> None:
    """Adds a listener. The caller may be a listener of the same event, so the collection that
    SQLAlchemy is iterating over must not change."""
    collection = getattr(session.dispatch, name).for_modify(session.dispatch)
    collection.listeners = collection.listeners.copy()
    event.listen(session, name, listener)


def _has_committed(transaction: SessionTransaction) -> bool:
    return bool(transaction._state.name == "COMMITTED")


def _connection_savepoints(session: Session) -> set[tuple[Connection, str]]:
    """Returns the open savepoints of `Connection.begin_nested`, which the session does not know."""
    found = set()
    for connection in _connections_of(session):
        savepoint = connection.get_nested_transaction()
        while savepoint is not None:
            found.add(savepoint)
            savepoint = savepoint._previous_nested
    transaction = _innermost(session)
    while found and transaction is not None:
        found -= {own for _, own, *_ in transaction._connections.values()}
        transaction = transaction.parent
    return {(each.connection, each._savepoint) for each in found}


def _link_of(connection: Connection) -> Any:
    """Returns the driver's connection, or None if it is lost."""
    is_lost = connection.closed or connection.invalidated
    return None if is_lost else connection.connection.driver_connection


def _is_in_autocommit(session: Session) -> bool:
    """Whether the session has run statements, and the database has committed each by itself."""
    connections = _connections_of(session)
    return bool(connections) and all(map(_commits_each_statement, connections))


def _may_write_elsewhere(session: Session) -> bool:
    """Whether the session has only read, and may have a database that it has not used yet."""
    connections = _connections_of(session)
    if not all(connection in reading_connections for connection in connections):
        return False
    if type(session).get_bind is not Session.get_bind:
        return True
    private_binds = getattr(session, "_Session__binds", {})  # in SQLAlchemy 2.0
    engines = {bind.engine for bind in [*_binds_of(session), *private_binds.values()]}
    return bool(engines - {connection.engine for connection in connections})


def _commits_each_statement(connection: Connection) -> bool:
    link = _link_of(connection)
    if link is None or transaction_status.is_open(link):
        return False
    is_configured: bool = connection._is_autocommit_isolation()
    return is_configured or transaction_status.has_autocommit(connection.dialect.name, link)


def _is_aborted(connection: Connection) -> bool:
    link = _link_of(connection)
    return link is not None and transaction_status.is_aborted(
        connection.dialect.name, link, connection.connection
    )


def _is_rolling_back(session: Session) -> bool:
    """Whether the caller is in `rollback()`, or in a `with` block's exit with an exception.

    No event says so, because SQLAlchemy announces the rollback after a failed flush, and then
    treats `rollback()` and `close()` alike.
    """
    for frame, _ in walk_stack(sys._getframe()):
        name = frame.f_code.co_name
        if name == "rollback" or (name == "__exit__" and frame.f_locals.get("type_")):
            transaction = frame.f_locals.get("self")
            if isinstance(transaction, SessionTransaction) and transaction.session is session:
                return True
    return False


def _awaiting_sender(app: Scheduler) -> Send:
    """Submits inside `await session.commit()`, whose events are plain functions."""
    return lambda requests: await_only(app.submit_many(requests))


@dataclass
class Waiting:
    held: HeldJobs
    transaction: SessionTransaction  # the innermost one, which may be a savepoint
    is_async: bool
    savepoints: set[tuple[Connection, str]]  # those of the connections that precede the jobs
    is_stored: bool = False  # With autocommit, a flush has stored the changes before the jobs.
    is_undone: bool = False  # The database has rolled back the changes before the jobs.
    # If the jobs follow only reads in autocommit mode: the transactions that have begun since.
    later_transactions: list[Connection] | None = None
    has_later_changes: bool = False  # The session has been given changes since the jobs.

    def needs_no_commit(self, *, has_failed: bool) -> bool:
        if self.later_transactions is None:
            return self.is_stored
        if any(connection not in reading_connections for connection in self.later_transactions):
            return False
        return self.is_stored or not (has_failed and self.has_later_changes)


class SessionWatcher:
    """Follows the transactions of one session.

    An earlier listener that raises would hide the events at the end of a transaction, so the
    watcher wraps `commit` and `close` of each transaction that has jobs.
    """

    def __init__(self, session: Session) -> None:
        self.waiting: list[Waiting] = []
        self._committing: SessionTransaction | None = None
        _listen(session, "after_begin", self._on_begin)
        _listen(session, "after_flush_postexec", self._on_flush)
        _listen(session, "transient_to_pending", self._on_change)
        for connection in _connections_of(session):
            self._watch(connection)

    def add(self, session: Session, held: HeldJobs, is_async: bool, *, is_idle: bool) -> None:
        held.hold()
        transaction = self._follow_innermost(session)
        waiting = Waiting(held, transaction, is_async, _connection_savepoints(session))
        if is_idle:
            waiting.later_transactions = []
        self.waiting.append(waiting)

    def _follow_innermost(self, session: Session) -> SessionTransaction:
        transaction: Any = _innermost(session)
        if "close" not in vars(transaction):
            transaction.commit = partial(self._commit, transaction)
            transaction.rollback = partial(self._rollback, transaction)
            transaction.close = partial(self._close, transaction)
        return transaction

    def mark_undone(self, connection: Connection) -> None:
        for each in self.waiting:
            if not _can_fail_harmlessly(each.transaction.session, connection):
                each.is_undone = not each.needs_no_commit(has_failed=True)

    def before_commit_of(self, connection: Connection) -> None:
        if not self.waiting:
            return
        self._committing = self.waiting[0].transaction
        if _is_aborted(connection):
            self.mark_undone(connection)

    def discard_since(self, savepoint: tuple[Connection, str]) -> None:
        for each in self.waiting:
            if savepoint in each.savepoints:
                each.held.discard(None)
        self.waiting = [each for each in self.waiting if savepoint not in each.savepoints]

    def _on_begin(self, session: Session, transaction: object, connection: Connection) -> None:
        self._watch(connection)
        for each in self.waiting:
            if each.later_transactions is not None and not _commits_each_statement(connection):
                each.later_transactions.append(connection)

    def _watch(self, connection: Connection) -> None:
        if connection not in _watchers:
            event.listen(connection, "rollback_savepoint", _on_savepoint_rollback)
            event.listen(connection, "commit", _before_commit)
            event.listen(connection, "prepare_twophase", _before_commit)
        _watchers[connection] = ref(self)
        if not event.contains(connection.dialect, "handle_error", _on_error):
            event.listen(connection.dialect, "handle_error", _on_error)

    def _on_flush(self, session: Session, context: object) -> None:
        if self.waiting and _is_in_autocommit(session):
            for each in self.waiting:
                each.is_stored = True

    def _on_change(self, *_: object) -> None:
        for each in self.waiting:
            each.has_later_changes = True

    def _rollback(self, transaction: SessionTransaction, *args: Any, **options: Any) -> None:
        if transaction.session.dirty or transaction.session.deleted:
            self._on_change()
        type(transaction).rollback(transaction, *args, **options)

    def _commit(self, transaction: SessionTransaction, *args: Any, **options: Any) -> None:
        self._committing = transaction
        try:
            type(transaction).commit(transaction, *args, **options)
        finally:
            if _has_committed(transaction) and not transaction.nested:
                # A listener has raised after the commit, so SQLAlchemy has not called `close`.
                self._end(transaction, is_committed=True)

    def _close(self, transaction: SessionTransaction, *args: Any, **options: Any) -> None:
        del transaction.commit, transaction.rollback, transaction.close
        is_committed = _has_committed(transaction)
        if is_committed:
            for connection, _, commits, _ in set(transaction._connections.values()):
                if not commits:  # A test has opened this transaction.
                    self.before_commit_of(connection)
        try:
            transaction.close(*args, **options)
        finally:
            self._end(transaction, is_committed)

    def _end(self, transaction: SessionTransaction, is_committed: bool) -> None:
        session = transaction.session
        has_tried_commit = transaction is self._committing
        self._committing = None
        ended = [each for each in self.waiting if each.transaction is transaction]
        if is_committed and transaction.nested:
            for each in ended:
                each.transaction = self._follow_innermost(session)
        elif ended:
            self.waiting = [each for each in self.waiting if each.transaction is not transaction]
            _settle(session, ended, is_committed, has_tried_commit)


def _settle(
    session: Session, ended: list[Waiting], is_committed: bool, has_tried_commit: bool
) -> None:
    is_explicit = not is_committed and _is_rolling_back(session)
    unfinished = NOT_COMMITTED if sys.exception() is None else CLOSED_BY_EXCEPTION
    loss = COMMIT_FAILED if has_tried_commit else unfinished
    has_failed = is_explicit or loss is not NOT_COMMITTED
    ready = []
    for each in ended:
        if each.needs_no_commit(has_failed=has_failed) or (is_committed and not each.is_undone):
            ready.append(each.held)
        elif is_explicit:
            each.held.discard(None)
        else:
            each.held.discard(ROLLED_BACK_BY_DATABASE if each.is_undone else loss)
    if not ready:
        return
    try:
        _refuse_outer_transaction(session, ready)  # It may have begun after the submission.
    except QuorateError:
        for held in ready:
            held.discard(OUTER_TRANSACTION)
        raise
    if any(each.is_async for each in ended):
        submit_committed(ready, _awaiting_sender)
    else:
        submit_committed(ready)


# Only the dialect has an event for errors. The reference is weak, because a watcher refers to its
# connections.
_watchers: WeakKeyDictionary[Connection, ref[SessionWatcher]] = WeakKeyDictionary()


def _on_savepoint_rollback(connection: Connection, name: str, context: None) -> None:
    if (watcher := _watchers[connection]()) is not None:
        watcher.discard_since((connection, name))


def _before_commit(connection: Connection, *_: object) -> None:
    if (watcher := _watchers[connection]()) is not None:
        watcher.before_commit_of(connection)


def _on_error(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is None or connection not in _watchers or context.is_disconnect:
        return
    watcher = _watchers[connection]()
    link = _link_of(connection)
    if watcher is None or link is None:
        return
    if transaction_status.has_rolled_back(context.dialect.name, link, context.original_exception):
        watcher.mark_undone(connection)
