"""The objects through which workloads reach Quorate: the SDK in both forms, HTTP and the CLI."""

import asyncio
import inspect
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

from quorate import Scheduler

POLL_S = 0.02


class Sdk:
    """Lets one `async def` workload call either form of the SDK.

    In the blocking form nothing here suspends, so the workload runs without an event loop."""

    def __init__(self, app: Scheduler, *, is_blocking: bool) -> None:
        self._is_blocking = is_blocking
        self._suffix = "_sync" if is_blocking else ""
        self.client: Any = getattr(app, f"client{self._suffix}")
        self.messages: Any = getattr(app, f"messages{self._suffix}")

    async def __call__(self, answer: Any) -> Any:
        """Returns the value of a call of either form."""
        return await answer if inspect.isawaitable(answer) else answer

    async def submit(self, work: Any, *arguments: Any, **options: Any) -> Any:
        return await self(getattr(work, f"submit{self._suffix}")(*arguments, **options))

    async def submit_many(self, work: Any, items: Iterable[Any], **options: Any) -> Any:
        return await self(getattr(work, f"submit_many{self._suffix}")(list(items), **options))

    async def result(self, work: Any, *arguments: Any, **options: Any) -> Any:
        """Submits a task or a workflow, and returns its result."""
        handle = await self.submit(work, *arguments, **options)
        return await self(handle.result())

    async def listed(self, items: Iterable[Any] | AsyncIterable[Any]) -> list[Any]:
        if isinstance(items, AsyncIterable):
            return [item async for item in items]
        return list(items)

    async def until(self, condition: Callable[[], Awaitable[Any]]) -> Any:
        """Polls until the condition returns a true value, and returns that value."""
        while not (value := await condition()):
            await self((time.sleep if self._is_blocking else asyncio.sleep)(POLL_S))
        return value

    async def drain(self, queue: str = "default") -> None:
        """Waits until the queue has no unfinished job."""

        async def is_empty() -> bool:
            view = await self(self.client.queues.get(queue))
            return not any((view.scheduled, view.ready, view.retrying, view.running, view.sleeping))

        await self.until(is_empty)

    async def jobs(self, **filters: Any) -> list[Any]:
        return await self.listed(self.client.jobs.iterate(**filters))


class Http:
    """One persistent connection to the first node, with the standard library's client.

    `sdk` is for the preparation and the checks."""

    def __init__(self, sdk: Sdk) -> None:
        self.sdk = sdk
        first_node = os.environ["QUORATE_NODES"].partition(",")[0]
        self._connection = HTTPConnection(urlsplit(first_node).netloc)
        self._headers = {
            "Authorization": f"Bearer {os.environ['QUORATE_KEY']}",
            "Content-Type": "application/json",
        }

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        self._connection.request(method, path, body, {**self._headers, **(headers or {})})
        response = self._connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {answer.decode()}")
        return answer

    def get(self, path: str) -> Any:
        return json.loads(self.send("GET", path))

    def post(self, path: str, body: object) -> Any:
        return json.loads(self.send("POST", path, json.dumps(body).encode()))

    def close(self) -> None:
        self._connection.close()


class Cli:
    """Runs each command in a new process. `sdk` is for the preparation and the checks."""

    def __init__(self, sdk: Sdk) -> None:
        self.sdk = sdk

    def __call__(self, *words: str) -> list[Any]:
        """Returns the JSON value of each line that the command prints."""
        argv = [sys.executable, "-m", "quorate", "--json", *words]
        done = subprocess.run(argv, input=b"", capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"quorate {' '.join(words[:2])}: {done.stderr.decode()}")
        return [json.loads(line) for line in done.stdout.splitlines()]
