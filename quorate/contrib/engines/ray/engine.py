"""Runs a job as a Ray job, through the Jobs API."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

from ..base import Ended, EngineRefused, EngineUnavailable, Line, LogUnreadable, WorkFailed
from ..shared_http_client import retrying_server_errors
from .api import JOBS, RayApi, brief
from .task_payload import RayPayload, submission_of

logger = logging.getLogger("quorate.worker")

FINISHED_STATES = ("SUCCEEDED", "FAILED", "STOPPED")
TAIL_SECONDS = 1.0  # The pause before a log that ended early is requested again. It doubles.
TAIL_SECONDS_MAX = 10.0
STOP_SECONDS = 0.5  # The polling interval while a program stops.
STOP_SECONDS_MAX = 10.0  # How long to wait beyond the grace period.


class RayEngine:
    """The `Engine` for one attempt. The name of the work is Ray's `submission_id`."""

    def __init__(self, api: RayApi, asked: RayPayload) -> None:
        self.where = api.url
        self._api = api
        self._asked = asked

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """Submits the Ray job. Ray reports a duplicate name in several ways, so any error is
        followed by a look-up."""
        body = submission_of(self._asked, name, environment)
        reply = await retrying_server_errors(
            partial(self._api.call, "POST", JOBS, body),
            lambda reply: "already exists" in reply.message,
        )
        if reply.is_ok:
            return True
        if await seen(self._api, name) is not None:
            return False
        message = f"Ray rejected the job: {brief(reply)}"
        raise (WorkFailed if reply.status >= 500 else EngineRefused)(message)

    async def lines(self, name: str, after: str) -> AsyncIterator[Line]:
        """Yields the job's log lines. Ray always sends a log from its start, so a position is a
        number of lines.

        The socket cannot tell the end of a log from an error, so the log is downloaded once more
        after the program has ended."""
        number, pause = int(after or 0), TAIL_SECONDS
        while (job := await seen(self._api, name)) is not None:
            is_over, count, before = job["status"] in FINISHED_STATES, 0, number
            node_id = job.get("driver_node_id") or ""
            chunks = self._api.whole_log(name, node_id) if is_over else self._api.log(name)
            try:
                async with aclosing(_split(chunks, is_final=is_over)) as lines:
                    async for text in lines:
                        count += 1
                        if count > number:
                            number = count
                            yield Line(text, str(number))
            except EngineUnavailable as error:
                if is_over:
                    raise LogUnreadable(str(error)) from error
                logger.debug("Cannot follow the log of %s: %s", name, error)
            if is_over:
                # Ray answers with an empty log if the file is missing. An intact log is never
                # empty, because Ray writes a line of its own before it starts the program.
                if count == 0 or count < number:
                    raise LogUnreadable("Ray has deleted or truncated the job's log file.")
                return
            job = await seen(self._api, name)
            if job is not None and job["status"] not in FINISHED_STATES:
                pause = TAIL_SECONDS if number > before else min(2 * pause, TAIL_SECONDS_MAX)
                await asyncio.sleep(pause)

    async def ended(self, name: str) -> Ended:
        job = await seen(self._api, name)
        if job is None:
            return Ended(1, "The Ray job was deleted, or Ray's head node was restarted")
        status, kind = job["status"], job.get("error_type")
        if status == "SUCCEEDED":
            return Ended(0)
        if status == "STOPPED":
            return Ended(1, "The Ray job was stopped outside Quorate")
        if status not in FINISHED_STATES:
            raise EngineUnavailable(
                f"The Ray job {name} has not ended yet, so the worker keeps waiting for it."
            )
        is_program = kind == "JOB_ENTRYPOINT_COMMAND_ERROR"
        code = job.get("driver_exit_code") or 1
        return Ended(code, "" if is_program else str(job.get("message") or kind)[:1000])

    async def stop(self, name: str, grace_seconds: float) -> None:
        await stop(self._api, name, grace_seconds)

    async def remove(self, name: str) -> None:
        await remove(self._api, name)


async def _split(chunks: AsyncGenerator[str], *, is_final: bool) -> AsyncGenerator[str]:
    """Yields lines. A last line without a line break is complete only if the log `is_final`."""
    begun = ""
    async with aclosing(chunks):
        async for chunk in chunks:
            *ended, begun = (begun + chunk).split("\n")
            for text in ended:
                yield text
    if begun and is_final:
        yield begun


async def seen(api: RayApi, name: str) -> Mapping[str, Any] | None:
    """Returns Ray's details of the job, or None if it does not exist."""
    reply = await api.call("GET", JOBS + name)
    if reply.status == 404:
        return None
    if not reply.is_ok:
        raise EngineUnavailable(f"Ray could not report the status of {name}: {brief(reply)}")
    body: Mapping[str, Any] = reply.body
    return body


async def stop(api: RayApi, name: str, grace_seconds: float) -> None:
    """Sends SIGTERM, then SIGKILL. Ray received the grace period with the submission."""
    await api.call("POST", f"{JOBS}{name}/stop")
    loop = asyncio.get_running_loop()
    until = loop.time() + grace_seconds + STOP_SECONDS_MAX
    while loop.time() < until:
        job = await seen(api, name)
        if job is None or job["status"] in FINISHED_STATES:
            return
        await asyncio.sleep(STOP_SECONDS)


async def remove(api: RayApi, name: str) -> None:
    """Stops the job first if necessary, because Ray deletes only finished jobs."""
    job = await seen(api, name)
    if job is None:
        return
    if job["status"] not in FINISHED_STATES:
        await stop(api, name, 0)
    reply = await api.call("DELETE", JOBS + name)
    if not reply.is_ok and reply.status != 404:
        raise EngineUnavailable(f"Ray could not delete {name}: {brief(reply)}")


async def names_of_all(api: RayApi) -> list[str]:
    """Returns the names of all Ray jobs that Quorate has submitted."""
    reply = await api.call("GET", JOBS)
    if not reply.is_ok:
        raise EngineUnavailable(f"Ray could not list its jobs: {brief(reply)}")
    return [job["submission_id"] for job in reply.body if "quorate_job" in (job["metadata"] or {})]
