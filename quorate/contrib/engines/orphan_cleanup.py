"""Removes orphaned work from external engines.

Work is orphaned when its worker dies, and the job is cancelled or restarted elsewhere before
another worker reattaches. Only work that is known to be obsolete is removed, because an engine may
also serve other clusters.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import count

import msgspec

from ...clients.response_types import read
from ...errors import NotFound, QuorateError
from ...executors import Executor
from ...extend import Transport
from ...wire import decoders
from ...wire.bulk_operations import IDS_MAX, BulkAnswer
from ...wire.durable import StepsAnswer
from ...wire.jobs import FINISHED
from .base import EngineUnavailable
from .executors.base import EngineExecutor
from .external_run_tracking import Name, StartRecord, job_identity_hash

logger = logging.getLogger("quorate.worker")

EVERY_SECONDS = 10.0
ALL_EVERY = 3  # Every third check also covers unfinished jobs, which costs one request per job.
TRY_SECONDS = 10.0


async def end_leftovers(executors: Iterable[Executor], connect: Callable[..., Transport]) -> None:
    """Periodically removes orphaned work until it is cancelled. `connect` creates a transport with
    the worker's nodes and key."""
    delegated = [
        each for each in executors if isinstance(each, EngineExecutor) and each.cleans_up_orphans
    ]
    if not delegated:
        return
    transport = connect(retry_seconds=TRY_SECONDS)
    cleaners = [OrphanCleaner(executor, transport) for executor in delegated]
    try:
        for sweep in count(1):
            await asyncio.sleep(EVERY_SECONDS)
            for cleaner in cleaners:
                try:
                    await cleaner.sweep(include_earlier_runs=sweep % ALL_EVERY == 0)
                except (EngineUnavailable, QuorateError) as error:
                    logger.info(
                        "the worker could not remove leftover containers or jobs from an external "
                        "engine, and will try again later: %s",
                        error,
                    )
    finally:
        await transport.close()


class OrphanCleaner:
    """Finds and removes the orphaned work on one engine."""

    def __init__(self, executor: EngineExecutor, transport: Transport) -> None:
        self._executor = executor
        self._transport = transport
        self._previous_orphans = set[str]()  # The orphans that the previous full check found.

    async def sweep(self, *, include_earlier_runs: bool) -> None:
        """Removes the work of finished jobs from the engine.

        With `include_earlier_runs`, also removes the work of earlier runs of live jobs. Such work
        is removed only when a second sweep finds it, because a worker may still be stopping it.
        """
        monitored = self._executor.staying
        names = [name for name in map(Name.read, await self._executor.left()) if name is not None]
        names = [name for name in names if name.job_number not in monitored]
        finished_jobs, obsolete = await self._finished_jobs(names), set[str]()
        for name in names:
            if name.job_number in finished_jobs:
                if await self._has_stopped(name):
                    await self._remove(name.text)
            elif include_earlier_runs and await self._is_earlier_run(name):
                obsolete.add(name.text)
        if include_earlier_runs:
            for text in obsolete & self._previous_orphans:
                await self._remove(text)
            self._previous_orphans = obsolete - self._previous_orphans

    async def _remove(self, text: str) -> None:
        logger.info(
            "removing %s from its external engine, because its job no longer waits for it",
            text,
        )
        await self._executor.discard(text)

    async def _finished_jobs(self, names: list[Name]) -> set[int]:
        """Returns the ids of the finished jobs among the jobs that these names belong to."""
        ids, finished = [*dict.fromkeys(str(name.job_number) for name in names)], set[int]()
        for offset in range(0, len(ids), IDS_MAX):
            body = msgspec.json.encode({"ids": ids[offset : offset + IDS_MAX]})
            response = await self._transport.request("POST", "/v1/jobs/status", body)
            items = read(response.body, BulkAnswer).items
            finished |= {int(item.id) for item in items if item.status in FINISHED}
        return finished

    async def _steps(self, name: Name) -> StepsAnswer | None:
        """Returns the job's steps, or None if the job no longer exists or belongs to another
        cluster."""
        try:
            response = await self._transport.request("GET", f"/v1/jobs/{name.job_number}/steps")
        except NotFound:
            return None
        steps = read(response.body, StepsAnswer)
        is_ours = steps.created_at and name.mark == job_identity_hash(
            name.job_number, steps.created_at
        )
        return steps if is_ours else None

    async def _has_stopped(self, name: Name) -> bool:
        steps = await self._steps(name)
        return steps is not None and not steps.is_stopping

    async def _is_earlier_run(self, name: Name) -> bool:
        steps = await self._steps(name)
        if steps is None:
            return False
        saved = {msgspec.json.encode(each.name): each for each in steps.items}
        start_step = saved.get(name.key())
        if name.key("end") in saved or start_step is None:
            return True
        return decoders.decode(start_step.result, type=StartRecord).name != name.text
