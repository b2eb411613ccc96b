"""Builds the message that `quorate dev` prints when ready: the first job's result and commands to
try next."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

from ...clients.client import Client
from ...clients.transport import DEFAULT_NODES
from ...errors import QuorateError
from ..options import json_value

WORKERS_SECONDS = 15.0  # A worker whose code is broken never registers.
JOB_SECONDS = 60.0


async def first_steps(urls: list[str], workers: int, job: str | None) -> str:
    """Runs `job` (TASK=JSON) if there is one, and returns what to print."""
    task, payload = (job or "simulate").partition("=")[::2]
    lines = []
    async with Client(urls, retry_seconds=5) as client:
        # Wait for the workers, or their startup logs would scroll this message away.
        with suppress(QuorateError, TimeoutError):
            async with asyncio.timeout(WORKERS_SECONDS):
                while len(await client.workers.list()) < workers:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        if job:
            lines.append(await _run(client, task, payload))
    return "\n".join([*lines, *_next_steps(urls[0], task, payload)])


async def _run(client: Client, task: str, payload: str) -> str:
    try:
        arguments = (json_value(payload),) if payload else ()
        view = await (await client.submit(task, *arguments)).wait(JOB_SECONDS)
    except QuorateError as error:
        return f"the first job, {task}: {error}"
    return f"the first job, {task}, {view.status}: {view.error_message or view.output}"


def _next_steps(url: str, task: str, payload: str) -> list[str]:
    """Returns commands to try, with full paths: a second terminal may have another folder and no
    active virtual environment."""
    script = Path(sys.executable).with_name("quorate")
    program = [str(script)] if script.exists() else [sys.executable, "-m", "quorate"]
    is_found = url == DEFAULT_NODES[0] and "QUORATE_NODES" not in os.environ
    nodes = [] if is_found else ["--nodes", url]
    submit = ["submit", task, *(["--payload", payload] if payload else []), "--wait"]
    return [
        f"open {url} in a browser, and type in a second terminal:",
        *(
            f"  {shlex.join([*program, *command, *nodes])}"
            for command in (submit, ["jobs", "list"], ["cluster", "status"])
        ),
        "Ctrl-C stops the cluster",
    ]
