"""Runs a job as a Ray job, through the Jobs API."""

import asyncio
import codecs
import io
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from ....wire.parsing.text_encodings import read_text
from ..base import (
    EngineRefused,
    EngineUnavailable,
    LogUnreadable,
    OutputLine,
    ProgramExit,
    WorkFailed,
)
from ..shared_http_client import EngineResponse, HttpApi, read_engine_response, retry_server_errors
from .task_payload import RayPayload, build_submit_request

logger = logging.getLogger("quorate.worker")

FINISHED_STATES = ("SUCCEEDED", "FAILED", "STOPPED")
TAIL_SECONDS = 1.0  # The pause before a log that ended early is requested again. It doubles.
TAIL_SECONDS_MAX = 10.0
STOP_SECONDS = 0.5  # The polling interval while a program stops.
STOP_SECONDS_MAX = 10.0  # How long to wait beyond the grace period.


class RayEngine:
    """The `Engine` that runs one attempt of a job on Ray. The work's name is Ray's
    `submission_id`.
    """

    def __init__(self, api: RayApi, asked: RayPayload) -> None:
        self.where = api.url
        self._api = api
        self._task_payload = asked

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """Submits the Ray job. Ray reports a duplicate name in several ways, so any error is
        followed by a look-up."""
        body = build_submit_request(self._task_payload, name, environment)
        reply = await retry_server_errors(
            partial(self._api.call, "POST", JOBS, body),
            lambda reply: "already exists" in reply.message,
        )
        if reply.is_ok:
            return True
        if await fetch_ray_job(self._api, name) is not None:
            return False
        message = f"Ray rejected the job: {brief(reply)}"
        raise (WorkFailed if reply.status >= 500 else EngineRefused)(message)

    async def lines(self, name: str, after: str) -> AsyncIterator[OutputLine]:
        """Yields the job's log lines. Ray always sends a log from its start, so a position is a
        number of lines.

        The socket cannot tell the end of a log from an error, so the log is downloaded once more
        after the program has ended."""
        lines_read, pause = int(after or 0), TAIL_SECONDS
        while (job := await fetch_ray_job(self._api, name)) is not None:
            is_finished, count, previously_read = job["status"] in FINISHED_STATES, 0, lines_read
            node_id = job.get("driver_node_id") or ""
            chunks = self._api.whole_log(name, node_id) if is_finished else self._api.log(name)
            try:
                async with aclosing(_split_lines(chunks, is_final=is_finished)) as lines:
                    async for text in lines:
                        count += 1
                        if count > lines_read:
                            lines_read = count
                            yield OutputLine(text, str(lines_read))
            except EngineUnavailable as error:
                if is_finished:
                    raise LogUnreadable(str(error)) from error
                logger.debug("Cannot follow the log of %s: %s", name, error)
            if is_finished:
                # Ray answers with an empty log if the file is missing. An intact log is never
                # empty, because Ray writes a line of its own before it starts the program.
                if count == 0 or count < lines_read:
                    raise LogUnreadable("Ray has deleted or truncated the job's log file.")
                return
            job = await fetch_ray_job(self._api, name)
            if job is not None and job["status"] not in FINISHED_STATES:
                pause = (
                    TAIL_SECONDS
                    if lines_read > previously_read
                    else min(2 * pause, TAIL_SECONDS_MAX)
                )
                await asyncio.sleep(pause)

    async def ended(self, name: str) -> ProgramExit:
        job = await fetch_ray_job(self._api, name)
        if job is None:
            return ProgramExit(1, "The Ray job was deleted, or Ray's head node was restarted")
        status, error_type = job["status"], job.get("error_type")
        if status == "SUCCEEDED":
            return ProgramExit(0)
        if status == "STOPPED":
            return ProgramExit(1, "The Ray job was stopped outside Quorate")
        if status not in FINISHED_STATES:
            raise EngineUnavailable(
                f"The Ray job {name} has not ended yet, so the worker keeps waiting for it."
            )
        is_program_error = error_type == "JOB_ENTRYPOINT_COMMAND_ERROR"
        code = job.get("driver_exit_code") or 1
        return ProgramExit(
            code, "" if is_program_error else str(job.get("message") or error_type)[:1000]
        )

    async def stop(self, name: str, grace_seconds: float) -> None:
        await stop(self._api, name, grace_seconds)

    async def remove(self, name: str) -> None:
        await remove_ray_job(self._api, name)


async def _split_lines(chunks: AsyncGenerator[str], *, is_final: bool) -> AsyncGenerator[str]:
    """Splits chunks of a log into lines. A last line without a line break is yielded only if
    `is_final` is true.
    """
    partial_line = ""
    async with aclosing(chunks):
        async for chunk in chunks:
            *complete_lines, partial_line = (partial_line + chunk).split("\n")
            for text in complete_lines:
                yield text
    if partial_line and is_final:
        yield partial_line


async def fetch_ray_job(api: RayApi, name: str) -> Mapping[str, Any] | None:
    """Returns Ray's details of the job, or None if it does not exist."""
    reply = await api.call("GET", JOBS + name)
    if reply.status == 404:
        return None
    if not reply.is_ok:
        raise EngineUnavailable(f"Ray could not report the status of {name}: {brief(reply)}")
    body: Mapping[str, Any] = reply.body
    return body


async def stop(api: RayApi, name: str, grace_seconds: float) -> None:
    """Stops the Ray job and waits for its end. Ray sends SIGTERM, and then SIGKILL after the grace
    period that it received with the submission.
    """
    await api.call("POST", f"{JOBS}{name}/stop")
    loop = asyncio.get_running_loop()
    deadline = loop.time() + grace_seconds + STOP_SECONDS_MAX
    while loop.time() < deadline:
        job = await fetch_ray_job(api, name)
        if job is None or job["status"] in FINISHED_STATES:
            return
        await asyncio.sleep(STOP_SECONDS)


async def remove_ray_job(api: RayApi, name: str) -> None:
    """Deletes the Ray job. An unfinished job is stopped first, because Ray deletes only finished
    jobs.
    """
    job = await fetch_ray_job(api, name)
    if job is None:
        return
    if job["status"] not in FINISHED_STATES:
        await stop(api, name, 0)
    reply = await api.call("DELETE", JOBS + name)
    if not reply.is_ok and reply.status != 404:
        raise EngineUnavailable(f"Ray could not delete {name}: {brief(reply)}")


async def list_ray_jobs(api: RayApi) -> list[str]:
    """Returns the names of all Ray jobs that Quorate has submitted."""
    reply = await api.call("GET", JOBS)
    if not reply.is_ok:
        raise EngineUnavailable(f"Ray could not list its jobs: {brief(reply)}")
    return [job["submission_id"] for job in reply.body if "quorate_job" in (job["metadata"] or {})]


# -- API client ------------------------------------------------------------------------------------
# A client for the Jobs API, which Ray's dashboard serves.

JOBS = "/api/jobs/"
LOG_SECONDS = 300.0  # For downloading a whole log.


def find_auth_token() -> str:
    """Finds the authentication token as Ray's client does. Empty if there is none."""
    if configured := os.environ.get("RAY_AUTH_TOKEN"):
        return configured
    path = os.environ.get("RAY_AUTH_TOKEN_PATH") or Path.home() / ".ray" / "auth_token"
    try:
        return read_text(Path(path)).strip()
    except OSError:
        return ""


class RayApi(HttpApi):
    """The client for one Ray cluster."""

    engine = "Ray"

    def __init__(self, url: str) -> None:
        super().__init__(url, find_auth_token)

    async def log(self, name: str) -> AsyncGenerator[str]:
        """Follows the log from its start. Ray closes the socket normally after an error too."""
        with self.translating_errors():
            url, headers = f"{self.url}{JOBS}{name}/logs/tail", await self.headers()
            async with self.session().ws_connect(
                url, headers=headers, heartbeat=30.0, max_msg_size=0
            ) as socket:
                async for message in socket:
                    if message.type is aiohttp.WSMsgType.ERROR:
                        raise EngineUnavailable(
                            f"The connection for a Ray log broke: {message.data}"
                        )
                    if message.type is aiohttp.WSMsgType.TEXT:
                        yield message.data

    async def whole_log(self, name: str, node_id: str) -> AsyncGenerator[str]:
        """Yields the complete log of a finished program, or raises EngineUnavailable."""
        async with self.open("GET", f"{JOBS}{name}/logs", seconds=LOG_SECONDS) as response:
            reply = await read_engine_response(response)
        if reply.is_ok and isinstance(reply.body, dict):
            yield reply.body["logs"]
            return
        error = EngineUnavailable(f"Ray answered {reply.status}: {brief(reply)}")
        if reply.status != 500 or not node_id:
            raise error
        # The Jobs API answers 500 if a log is not UTF-8. The State API serves the raw bytes.
        query = {"submission_id": name, "node_id": node_id, "lines": "-1"}
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        text = io.IncrementalNewlineDecoder(decoder, translate=True)  # Like the Jobs API.
        async with self.open(
            "GET", "/api/v0/logs/file", query=query, seconds=LOG_SECONDS
        ) as response:
            if response.status != 200:
                raise error
            async for chunk in response.content.iter_any():
                yield text.decode(chunk)
        yield text.decode(b"", final=True)


def brief(reply: EngineResponse) -> str:
    """Returns the last line of an error, because Ray reports errors as tracebacks."""
    lines = [line for line in reply.message.splitlines() if line.strip(" .")]
    return lines[-1][:500] if lines else f"status {reply.status}"
