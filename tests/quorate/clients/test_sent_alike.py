"""Tests the compact format for homogeneous batches, and the fallback for older nodes."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import BatchRefused, Scheduler, ValidationError
from quorate.clients.transport import Response
from quorate.testing import local_node
from quorate.wire.bulk_operations import COMPACT_BATCH_PREFIX


class Rig:
    """An application, and the bodies that it sends."""

    def __init__(self, url: str) -> None:
        self.app = Scheduler(url, name="shop", retry_seconds=5)
        self.bodies: list[bytes] = []
        self.is_old = False  # Imitates a node without the compact format.
        self._ask = self.app.client.transport.request
        self.app.client.transport.request = self._request  # type: ignore[method-assign]

        @self.app.task()
        async def anything(value: Any) -> None: ...

        self.task = anything

    async def _request(self, method: str, path: str, body: Any = None, **more: Any) -> Response:
        if path == "/v1/jobs/batch":
            self.bodies.append(body)
            if self.is_old and body.startswith(COMPACT_BATCH_PREFIX):
                raise ValidationError("like: there is no such field")
        return await self._ask(method, path, body, **more)

    def were_alike(self) -> list[bool]:
        return [body.startswith(COMPACT_BATCH_PREFIX) for body in self.bodies]


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with local_node() as url:
        rig = Rig(url)
        yield rig
        await rig.app.close()


async def test_jobs_are_the_same_however_they_were_sent(rig: Rig) -> None:
    values = [None, "a", {"n": 1}, [1, None], "x" * 2_000]
    seen = []
    for _ in range(2):
        handles = await rig.task.submit_many(values, metadata={"order": "7"}, keys={"owner": "me"})
        jobs = [await handle.job() for handle in handles]
        seen.append([(job.payload, job.metadata, job.keys, job.name) for job in jobs])
    assert rig.were_alike() == [False, True]
    assert seen[0] == seen[1]
    assert [payload for payload, *_ in seen[0]] == values


async def test_large_jobs_do_not_use_the_compact_format(rig: Rig) -> None:
    await rig.task.submit_many([1, 2])
    await rig.task.submit_many([1, 2], description="\xf6" * 500)
    await rig.task.submit_many(["x" * 200_000] * 4)
    assert not any(rig.were_alike())
    for like, payload in (
        (b'{"name":"a","description":"%b"}' % (b"x" * 1_100), b"1"),
        (
            b'{"name":"a"}',
            b'"%b"' % (b"x" * 600_000),
        ),
    ):
        body = b'%b%b,"payloads":[%b]}' % (COMPACT_BATCH_PREFIX, like, payload)
        with pytest.raises(ValidationError, match="too much for the compact batch format"):
            await rig.app.client.transport.request("POST", "/v1/jobs/batch", body)


async def test_a_refused_job_is_identified_by_its_index(rig: Rig) -> None:
    await rig.task.submit_many([1, 2])
    with pytest.raises(BatchRefused) as refused:
        await rig.task.submit_many([1, "x" * 600_000, 3], queue="apart")
    assert [*refused.value.errors] == [1]
    with pytest.raises(BatchRefused) as refused:
        await rig.task.submit_many([1, 2], tags=[7])  # type: ignore[list-item]
    assert [getattr(error, "pointer", "") for error in refused.value.errors.values()] == [
        "/tags/0",
        "/tags/0",
    ]


async def test_a_node_that_refuses_the_compact_format_gets_the_plain_one(rig: Rig) -> None:
    await rig.task.submit_many([1, 2])
    rig.is_old = True
    assert len(await rig.task.submit_many([1, 2])) == 2
    assert rig.were_alike() == [False, True, False]
