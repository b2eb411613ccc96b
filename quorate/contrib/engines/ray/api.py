"""A client for the Jobs API, which Ray's dashboard serves."""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import AsyncGenerator
from pathlib import Path

import aiohttp

from ..base import EngineUnavailable
from ..shared_http_client import HttpApi, Reply, reply_of

JOBS = "/api/jobs/"
LOG_SECONDS = 300.0  # For downloading a whole log.


def token() -> str:
    """Finds the authentication token as Ray's client does. Empty if there is none."""
    if configured := os.environ.get("RAY_AUTH_TOKEN"):
        return configured
    path = os.environ.get("RAY_AUTH_TOKEN_PATH") or Path.home() / ".ray" / "auth_token"
    try:
        return Path(path).read_text().strip()
    except OSError:
        return ""


class RayApi(HttpApi):
    """The client for one Ray cluster."""

    engine = "Ray"

    def __init__(self, url: str) -> None:
        super().__init__(url, token)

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
        async with self.open("GET", f"{JOBS}{name}/logs", seconds=LOG_SECONDS) as answer:
            reply = await reply_of(answer)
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
        ) as answer:
            if answer.status != 200:
                raise error
            async for chunk in answer.content.iter_any():
                yield text.decode(chunk)
        yield text.decode(b"", final=True)


def brief(reply: Reply) -> str:
    """Returns the last line of an error, because Ray reports errors as tracebacks."""
    lines = [line for line in reply.message.splitlines() if line.strip(" .")]
    return lines[-1][:500] if lines else f"status {reply.status}"
