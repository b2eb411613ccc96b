"""Holds jobs until Django's transactions have committed.

`on_commit` alone would not do. Django drops its hooks without notice, keeps them through the
rollback of a manual savepoint, and runs them after a commit that the database has turned into a
rollback. Django has no signals for transactions, so a watcher wraps methods of the connection.
"""

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from traceback import walk_stack
from typing import Any

from asgiref.sync import AsyncToSync
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction
from django.db.backends.signals import connection_created

from ...errors import QuorateError
from . import transaction_status
from .held_jobs import COMMIT_FAILED, ROLLED_BACK_BY_DATABASE, HeldJobs, Loss, submit_committed

ROLLED_BACK_BY_DJANGO = Loss(
    "Django rolled the atomic block back after a database error or a caught exception",
    "Put a statement that may fail into its own transaction.atomic(), and catch the error outside",
)
ALREADY_MARKED = Loss(
    "the atomic block was already marked for rollback, by set_rollback(True) or by a caught error",
    "If you intended the rollback, do not submit after it. Otherwise catch the error outside a "
    "nested transaction.atomic()",
)
CLOSED = Loss(
    "the database connection was closed inside the transaction",
    "Keep the connection open until the atomic block has ended",
)


def hold_for_caller(held: HeldJobs, alias: str | None) -> bool | Future[bool]:
    """Holds the jobs until this database has committed, or by default the one with an open
    transaction. The result is False if no transaction is open.

    Async code, such as a signal's receiver, does not see the connections of the blocking code that
    has called it. If that code waits in another thread, the result is a future.
    """
    if _hold(held, alias):
        return True
    loop = asyncio._get_running_loop()
    if loop is None:
        return False
    # Outside tests an async view has no transaction, so it does not wait for a `TestCase` either.
    hold_outside = partial(_hold, held, alias, follows_tests=False)
    asyncio._set_running_loop(None)  # Django hides this thread's connections while a loop runs.
    try:
        if hold_outside():
            return True
    finally:
        asyncio._set_running_loop(loop)
    caller: Executor | None = getattr(AsyncToSync.executors, "current", None)
    try:
        return caller is not None and caller.submit(hold_outside)
    except RuntimeError:  # The blocking code has returned, or runs in this thread.
        return False


def _hold(held: HeldJobs, alias: str | None, *, follows_tests: bool = True) -> bool:
    for connection in _candidates(alias):
        _refuse_manual_commits(connection)
    followed = followed_database(alias, 'after_commit("{}")', follows_tests=follows_tests)
    if followed is not None:
        hold_in(followed, held)
    return followed is not None


def hold_in(alias: str, held: HeldJobs) -> None:
    """Submits the jobs once this database has committed, and never if it rolls back."""
    watch(connections[alias]).add(held)


def _candidates(alias: str | None) -> list[Any]:
    """Returns the named connection, or else this thread's connections."""
    if alias is not None:
        return [connections[alias]]
    return [*connections.all(initialized_only=True)]


def watch(connection: Any, **_: object) -> ConnectionWatcher:
    if not hasattr(connection, "quorate_watcher"):
        connection.quorate_watcher = ConnectionWatcher(connection)
    watcher: ConnectionWatcher = connection.quorate_watcher
    return watcher


# Django does not record who has asked for a rollback, so a watcher must be there before the job.
connection_created.connect(watch)


def _refuse_manual_commits(connection: Any) -> None:
    if connection.in_atomic_block:
        is_manual = not connection.commit_on_exit
    else:
        is_manual = connection.connection is not None and not connection.autocommit
    if is_manual:
        raise QuorateError(
            f"after_commit() cannot follow the database {connection.alias!r} while its autocommit "
            "is off, because Django reports no manual commit. Use transaction.atomic() with "
            "autocommit on"
        )


def _has_own_transaction(connection: Any) -> bool:
    """Whether a transaction is open that Django's `TestCase` has not opened."""
    blocks = connection.atomic_blocks if connection.in_atomic_block else []
    return any(not getattr(block, "_from_testcase", False) for block in blocks)


def followed_database(alias: str | None, naming: str, *, follows_tests: bool = True) -> str | None:
    """Returns the alias of the database whose open transaction a job waits for, or None. If the
    caller names no database and several are possible, raises QuorateError. `naming` is the code
    that names one, with `{}` for the alias.

    A transaction of Django's `TestCase` counts only if there is no other one. The default database
    is then preferred.
    """
    in_transaction = [each for each in _candidates(alias) if each.in_atomic_block]
    in_transaction.sort(key=lambda each: each.alias != DEFAULT_DB_ALIAS)
    own = [each.alias for each in in_transaction if _has_own_transaction(each)]
    if len(own) > 1:
        raise QuorateError(
            f"The databases {' and '.join(map(repr, own))} have open transactions, so the job is "
            f"not submitted. Name the database whose data the job needs: {naming.format(own[0])}"
        )
    of_tests = [each.alias for each in in_transaction if follows_tests]
    return next(iter(own or of_tests), None)


def _is_leaving_block_normally() -> bool:
    """Whether the caller is the exit of an atomic block that no exception has ended."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code is transaction.savepoint_rollback.__code__:
            return False
        if frame.f_code is transaction.Atomic.__exit__.__code__:
            return frame.f_locals["exc_type"] is None
    return False


class ConnectionWatcher:
    """Follows the transactions of one connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._waiting: list[HeldJobs] = []
        self._committed: list[HeldJobs] = []  # They wait for Django to run their hooks.
        # How many submissions were waiting when each savepoint was created.
        self._savepoints: dict[str, int] = {}
        self._undone: set[HeldJobs] = set()  # The database has rolled back their changes.
        self._is_rollback_requested = False
        self._has_missed_cause: bool = connection.needs_rollback
        wrappers: dict[str, Callable[..., Any]] = {
            "savepoint": self._savepoint,
            "savepoint_rollback": self._savepoint_rollback,
            "set_rollback": self._set_rollback,
            "rollback": self._rollback,
            "commit": self._commit,
            "close": self._close,
            "run_and_clear_commit_hooks": self._run_hooks,
        }
        for name, wrapper in wrappers.items():
            setattr(connection, name, partial(wrapper, getattr(connection, name)))
        # `execute_wrapper()` removes the last entry when its block ends.
        connection.execute_wrappers.insert(0, self._execute)

    def add(self, held: HeldJobs) -> None:
        held.hold()
        self._waiting.append(held)
        self._connection.on_commit(partial(self._hook, held))

    def _savepoint(self, savepoint: Callable[[], str]) -> str:
        sid = savepoint()
        self._savepoints[sid] = len(self._waiting)
        return sid

    def _savepoint_rollback(self, savepoint_rollback: Callable[[str], None], sid: str) -> None:
        savepoint_rollback(sid)
        self._discard_from(self._savepoints.get(sid, 0), self._loss_by_rollback())

    def _set_rollback(self, set_rollback: Callable[[bool], None], rollback: bool) -> None:
        set_rollback(rollback)
        self._is_rollback_requested = rollback

    def _rollback(self, rollback: Callable[[], None]) -> None:
        self._discard_from(0, self._loss_by_rollback())
        self._forget_transaction()
        rollback()

    def _forget_transaction(self) -> None:
        self._savepoints.clear()
        self._undone.clear()

    def _loss_by_rollback(self) -> Loss | None:
        """Returns None if the rollback that is under way is explicit."""
        is_requested = self._is_rollback_requested
        self._is_rollback_requested = is_requested and self._connection.needs_rollback
        loss = ALREADY_MARKED if self._has_missed_cause else ROLLED_BACK_BY_DJANGO
        self._has_missed_cause = False
        if self._waiting and not is_requested and _is_leaving_block_normally():
            return loss
        return None

    def _discard_from(self, start: int, loss: Loss | None) -> None:
        for held in self._waiting[start:]:
            held.discard(loss)
        del self._waiting[start:]

    def _execute(self, execute: Callable[..., Any], *args: Any) -> Any:
        try:
            return execute(*args)
        except DatabaseError as error:
            link = self._connection.connection
            cause = error.__cause__ or error
            if transaction_status.has_rolled_back(self._connection.vendor, link, cause):
                self._undone.update(self._waiting)
            raise

    def _commit(self, commit: Callable[[], None]) -> None:
        link = self._connection.connection
        if self._waiting and transaction_status.is_aborted(self._connection.vendor, link, link):
            self._undone.update(self._waiting)
        try:
            commit()
        except Exception:
            if not self._connection.in_atomic_block:  # There, Django only refuses the call.
                self._discard_from(0, COMMIT_FAILED)
            raise
        for held in self._waiting:
            if held in self._undone:
                held.discard(ROLLED_BACK_BY_DATABASE)
        self._committed += self._waiting
        self._waiting = []
        self._forget_transaction()

    def _close(self, close: Callable[[], None]) -> None:
        try:
            close()
        finally:
            if not self._connection.run_on_commit:  # An in-memory database ignores the call.
                self._discard_from(0, CLOSED)
                self._forget_transaction()
                for held in self._committed:
                    held.discard(CLOSED)

    def _run_hooks(self, run_hooks: Callable[[], None]) -> None:
        """Submits the jobs in place of the last one's hook. Django drops the hooks after one that
        raises, so neither a submission nor another hook may depend on the other's success."""
        committed = self._committed
        self._committed = []
        errors: list[Exception] = []

        def submit() -> None:
            batch = [*committed]
            committed.clear()
            try:
                submit_committed(batch)
            except Exception as error:
                errors.append(error)

        hooks = self._connection.run_on_commit
        for place, (savepoints, hook, *rest) in reversed([*enumerate(hooks)]):
            if getattr(hook, "func", None) == self._hook:
                hooks[place] = (savepoints, submit, *rest)
                break
        try:
            run_hooks()
        finally:
            submit()
        if errors:
            raise errors[0]

    def _hook(self, held: HeldJobs) -> None:
        """Submits the jobs if a `TestCase`, which never commits, runs the hook that it captured."""
        if held in self._waiting:
            submit_committed([held])
