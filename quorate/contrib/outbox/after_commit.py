"""Implements `task.after_commit()`: jobs wait in memory until a transaction of Django or SQLAlchemy
has committed. Unlike the outbox, this needs no table and no relay, but a crash can lose a job."""

import asyncio
import sys
from collections.abc import Sequence
from concurrent.futures import Future, wait
from typing import Any

from ...clients.handle import Handle
from ...clients.job_request_builder import JobRequest
from ...clients.sync import SyncHandle
from ...errors import QuorateError
from .held_jobs import HeldJobs
from .placeholder_handles import uncommitted_handle, without_loop_thread
lazy from ...application.app import Scheduler

TAKES = "after_commit() takes a SQLAlchemy session or the alias of a Django database"
BLOCKED_SECONDS_MAX = 10
Target = tuple[Any, Any]  # the arguments `transaction` and `using` of `after_commit`


async def submit(
    app: Scheduler, requests: Sequence[JobRequest], target: Target
) -> list[Handle[Any]]:
    """Defers the jobs until the commit. Returns no handles if no transaction is open."""
    is_held = _hold(app, requests, target)
    if isinstance(is_held, Future):
        is_held = await asyncio.wrap_future(is_held)
    return [uncommitted_handle(request.name) for request in requests if is_held]


def submit_sync(
    app: Scheduler, requests: Sequence[JobRequest], target: Target
) -> list[SyncHandle[Any]]:
    """Does what `submit` does, for code without an event loop."""
    is_held = _hold(app, requests, target)
    if isinstance(is_held, Future):
        # The other thread may itself be waiting for the event loop, which this call blocks.
        if wait([is_held], BLOCKED_SECONDS_MAX).not_done and is_held.cancel():
            raise QuorateError(
                "after_commit() cannot reach Django's transaction while submit_sync blocks the "
                "event loop, so the job is not submitted. Write `await task.submit(...)`"
            )
        is_held = is_held.result()
    handles = [uncommitted_handle(request.name) for request in requests if is_held]
    return [without_loop_thread(handle) for handle in handles]


def stand_in_for_outbox(connection: Any) -> Target | None:
    """Returns the commit that a test follows in place of this outbox, or None if it cannot. Begins
    a session's transaction, as the insert into the outbox would."""
    if isinstance(connection, str):
        return (connection, None) if "django.db" in sys.modules else None
    if "sqlalchemy" not in sys.modules:
        return None
    from .find_sqlalchemy_bind import outbox_bind
    from .sqlalchemy_commits import session_of

    session, _ = session_of(connection)
    if session is None:
        return None
    if not session.in_transaction():
        session.begin()
    return connection, outbox_bind(session)


def _hold(app: Scheduler, requests: Sequence[JobRequest], target: Target) -> bool | Future[bool]:
    """Returns whether the jobs wait for a commit, or a future if another thread decides that."""
    if not requests:
        return False
    transaction, using = target
    held = HeldJobs(app, requests)
    if transaction is None or isinstance(transaction, str):
        if using is not None:
            raise TypeError(
                "`using` names a database of a SQLAlchemy session. For Django, write "
                'after_commit("default")'
            )
        if "django.db" not in sys.modules:
            raise TypeError(f"{TAKES}. This program does not use Django, so pass its session")
        from .django_commits import hold_for_caller

        return hold_for_caller(held, transaction)
    if "sqlalchemy" not in sys.modules:
        raise TypeError(f"{TAKES}, not {type(transaction).__name__}")
    from .sqlalchemy_commits import hold, session_of

    session, is_async = session_of(transaction)
    if session is None:
        raise TypeError(f"{TAKES}, not {type(transaction).__name__}")
    return hold(session, held, is_async, using)
