"""Implements `task.after_commit()`: jobs wait in memory until a transaction of Django or SQLAlchemy
has committed. Unlike the outbox, this needs no table and no relay, but a crash can lose a job."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from ...clients.handle import Handle
from ...clients.job_request_builder import JobRequest
from ...clients.sync import SyncHandle
from ...errors import BatchRefused, QuorateError
from .commit_errors import CommitErrors
from .placeholder_handles import uncommitted_handle, without_loop_thread

if TYPE_CHECKING:
    from ...application.app import Scheduler

TAKES = "after_commit() takes a SQLAlchemy session or the alias of a Django database"


async def submit(
    app: Scheduler, requests: Sequence[JobRequest], transaction: Any
) -> list[Handle[Any]]:
    """Defers the jobs until the commit. Returns no handles if no transaction is open."""
    is_deferred = _defer(app, requests, transaction)
    return [uncommitted_handle(request.name) for request in requests if is_deferred]


def submit_sync(
    app: Scheduler, requests: Sequence[JobRequest], transaction: Any
) -> list[SyncHandle[Any]]:
    """Does what `submit` does, for code without an event loop."""
    is_deferred = _defer(app, requests, transaction)
    handles = [uncommitted_handle(request.name) for request in requests if is_deferred]
    return [without_loop_thread(handle) for handle in handles]


def _defer(app: Scheduler, requests: Sequence[JobRequest], transaction: Any) -> bool:
    if transaction is None or isinstance(transaction, str):
        return _defer_in_django(transaction, partial(_submit_now, app.submit_many_sync, requests))
    if "sqlalchemy" not in sys.modules:
        raise TypeError(f"{TAKES}, not {type(transaction).__name__}")
    from .sqlalchemy_commits import call_after_commit, session_of, wait_in_commit

    session, is_async = session_of(transaction)
    if session is None:
        raise TypeError(f"{TAKES}, not {type(transaction).__name__}")
    send = partial(wait_in_commit, app.submit_many) if is_async else app.submit_many_sync
    return call_after_commit(session, partial(_submit_now, send, requests))


def _submit_now(send: Callable[..., object], requests: Sequence[JobRequest]) -> None:
    try:
        send(requests)
    except Exception as error:
        is_single = isinstance(error, BatchRefused) and len(requests) == 1
        cause = error.errors[0] if isinstance(error, BatchRefused) and is_single else error
        cause.add_note(f"The transaction had committed before {requests[0].name} was submitted.")
        raise cause from cause.__cause__


def _defer_in_django(alias: str | None, do: Callable[[], None]) -> bool:
    if "django.db" not in sys.modules:
        raise TypeError(f"{TAKES}. This program does not use Django, so pass its session")
    connections = sys.modules["django.db"].connections
    for each in connections.all(initialized_only=True) if alias is None else [connections[alias]]:
        _refuse_manual_commits(each)
    if alias is None:
        aliases = open_transactions()
    else:
        aliases = [alias] if connections[alias].in_atomic_block else []
    after_commit(aliases, do, _on_commit_despite_errors)
    return bool(aliases)


def _refuse_manual_commits(connection: Any) -> None:
    if connection.in_atomic_block:
        is_manual = not connection.commit_on_exit
    else:
        is_manual = connection.connection is not None and not connection.autocommit
    if is_manual:
        raise QuorateError(
            f"after_commit() cannot follow the database {connection.alias!r} while its autocommit "
            "is off, because Django reports no manual commit. Use transaction.atomic() with "
            "autocommit on, submit after the commit, or use the outbox"
        )


def _on_commit(callback: Callable[[], None], alias: str) -> None:
    import_module("django.db.transaction").on_commit(callback, using=alias)


class _ErrorCheck:
    """A commit hook that follows each submission. Django drops the hooks after one that raises, so
    only the last check of a transaction raises."""

    def __init__(self, previous: _ErrorCheck | None) -> None:
        self.errors: CommitErrors = CommitErrors() if previous is None else previous.errors
        self.is_last = True
        if previous is not None:
            previous.is_last = False

    def __call__(self) -> None:
        if self.is_last:
            self.errors.raise_first()


def _on_commit_despite_errors(callback: Callable[[], None], alias: str) -> None:
    connection = sys.modules["django.db"].connections[alias]
    hooks = (hook for _, hook, *_ in reversed(connection.run_on_commit))
    check = _ErrorCheck(next((hook for hook in hooks if isinstance(hook, _ErrorCheck)), None))
    _on_commit(partial(check.errors.call, callback), alias)
    _on_commit(check, alias)
    savepoints, *_ = connection.run_on_commit[-1]
    savepoints.clear()  # The last check must outlast the rollback of its savepoint.


def open_transactions() -> list[str]:
    """Returns the aliases of the Django databases with an open transaction.

    Transactions that Django's `TestCase` opened are ignored. If there are no other transactions,
    the result has one of the test's databases, preferably the default database.
    """
    db = import_module("django.db")
    in_transaction = [
        each for each in db.connections.all(initialized_only=True) if each.in_atomic_block
    ]
    app_aliases = [
        each.alias
        for each in in_transaction
        if any(not getattr(block, "_from_testcase", False) for block in each.atomic_blocks)
    ]
    test_aliases = sorted(
        (each.alias for each in in_transaction), key=lambda name: name != db.DEFAULT_DB_ALIAS
    )
    return app_aliases or test_aliases[:1]


def after_commit(
    aliases: list[str],
    do: Callable[[], None],
    on_commit: Callable[[Callable[[], None], str], None] = _on_commit,
) -> None:
    """Calls `do` once all these Django databases have committed, and never if one rolls back."""
    uncommitted = set(aliases)

    def committed(alias: str) -> None:
        uncommitted.discard(alias)
        if not uncommitted:
            do()

    for alias in aliases:
        on_commit(partial(committed, alias), alias)
