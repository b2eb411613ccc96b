"""Gives the failed calls that end a durable function the tracebacks of their jobs.

A request at the time of the call would be repeated by each replay, and could change the order of
the function's concurrent branches.
"""

import asyncio
from contextlib import suppress

from ...clients.worker_tracebacks import worker_traceback
from ..attempts.exception_reports import EXCEPTIONS_SHOWN, failed_jobs_in
lazy from ..tasks import Task

FETCH_SECONDS = 5


async def add_worker_tracebacks(task: Task[object] | None, error: BaseException) -> None:
    failures = [each for each in failed_jobs_in(error) if each.__cause__ is None]
    if task is None or not failures:
        return
    with suppress(TimeoutError, asyncio.CancelledError):  # The attempt ends with `error` anyway.
        async with asyncio.timeout(FETCH_SECONDS):
            for each in failures[:EXCEPTIONS_SHOWN]:
                each.__cause__ = await worker_traceback(
                    task.app.client.transport, each.job_id, each.attempt, each.error_type
                )
