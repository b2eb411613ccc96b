"""Microbenchmarks of the client SDK: encoding a submission and decoding its response."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.micro import replay
from bench.micro.timing import Step, Work
from bench.tasks import app, noop
from quorate import Client
from quorate.clients.job_request_builder import job_request
from quorate.clients.transport import Response
from quorate.wire.bulk_operations import TAKES_COMPACT_BATCH, TAKES_HEADER

PAYLOAD = replay.PAYLOAD.decode()


def steps(jobs: int, folder: Path) -> list[Step]:
    payloads = [PAYLOAD] * replay.BATCH

    async def of_a_task() -> None:
        await noop.submit_many(payloads)

    async def by_name() -> None:
        await app.client.submit_many([job_request("noop", each, {}) for each in payloads])

    return [
        Step("submit many of a task, 1,000 at a time", jobs, _calling(jobs, of_a_task)),
        Step("submit many by name, 1,000 at a time", jobs, _calling(jobs, by_name)),
    ]


def _calling(jobs: int, submit: Callable[[], Any]) -> Callable[[], Work]:
    ids = b'","'.join(b"%d" % number for number in range(1, replay.BATCH + 1))
    takes = {TAKES_HEADER: TAKES_COMPACT_BATCH}
    answer = Response(201, takes, b'{"ids":["%b"],"errors":[]}' % ids)

    async def request(*_: Any, **__: Any) -> Response:
        return answer

    async def run() -> None:
        app.client = Client("http://127.0.0.1:1")
        app.client.transport.request = request  # type: ignore[method-assign]
        for _ in range(0, jobs, replay.BATCH):
            await submit()

    return lambda: lambda: asyncio.run(run())
