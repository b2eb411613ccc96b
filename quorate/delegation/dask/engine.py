"""One program at Dask for one job, as `quorate.delegation.base` wants it.

The work is a task of Dask whose key is its name, published under it: so it goes on when the client
that has begun it is gone, and another one finds it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from ...errors import QuorateError
from ..base import Ended, EngineAway, Line
from . import there
from .spec import DaskPayload

CONNECT_SECONDS = 10.0
ANSWER_SECONDS = 30.0
END_SECONDS = 10.0  # beyond the grace
LOOK_SECONDS = 1.0  # between two looks at a log of which no line has come by itself yet

T = TypeVar("T")


def require_dask() -> None:
    """Raises QuorateError if the package is missing."""
    try:
        import distributed  # noqa: F401
    except ImportError:
        told = "jobs at Dask need a package: pip install 'quorate[dask]'"
        raise QuorateError(told) from None


class DaskCluster:
    """A connection for all jobs of a worker."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._client: Any = None
        self._is_closed = False
        self._lock = asyncio.Lock()

    async def client(self) -> Any:
        """Connected. Raises EngineAway."""
        async with self._lock:
            if self._is_closed:
                raise EngineAway("its worker leaves")
            if self._client is not None and self._client.status != "running":
                await self._hang_up()
            if self._client is None:
                from distributed import Client

                client: Any = Client(
                    self.address, asynchronous=True, set_as_default=False, timeout=CONNECT_SECONDS
                )
                self._client = await self.asked(client)
            return self._client

    async def asked(self, call: Awaitable[T], seconds: float = ANSWER_SECONDS) -> T:
        """Its answer. Raises EngineAway if there is none."""
        try:
            async with asyncio.timeout(seconds):
                return await call
        except (OSError, TimeoutError) as error:  # of Dask's own, too
            told = str(error) or type(error).__name__
            raise EngineAway(f"no answer from Dask at {self.address}: {told}") from error

    async def found(self, name: str) -> Any:
        """The work of that name, None if there is none."""
        client = await self.client()
        return await self.asked(client.get_dataset(name, default=None))

    async def close(self) -> None:
        """For good: another connection would be left open."""
        self._is_closed = True
        await self._hang_up()

    async def _hang_up(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            await client.close()


class DaskEngine:
    def __init__(self, cluster: DaskCluster, asked: DaskPayload) -> None:
        self.where = cluster.address
        self._cluster = cluster
        self._asked = asked
        self._future: Any = None  # that was followed

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """If its worker dies before the work is published, Dask gives it up by itself."""
        if await self._cluster.found(name) is not None:
            return False
        client = await self._cluster.client()
        variables = {**environment, **self._asked.env}
        future = client.submit(
            there.working(),
            name,
            self._asked.command,
            variables,
            key=name,
            pure=False,
            resources=self._asked.resources or None,
        )
        await self._cluster.asked(client.publish_dataset(future, name=name))
        return True

    # -- follow ----------------------------------------------------------------------------------

    async def lines(self, name: str, after: str) -> AsyncIterator[Line]:
        """What comes is read from the beginning as well, as the one may overlap the other."""
        future = self._future = await self._cluster.found(name)
        if future is None:
            return
        client = await self._cluster.client()
        news: asyncio.Queue[Any] = asyncio.Queue()
        client.subscribe_topic(name, news.put_nowait)
        over = asyncio.ensure_future(_over(future))
        over.add_done_callback(lambda _: news.put_nowait(None))
        log, is_heard = _Log(after), False
        try:
            # Only news of an unread line proves that the subscription has begun.
            while True:
                for line in log.read(await self._cluster.asked(client.get_events(name))):
                    yield line
                if is_heard:
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout(LOOK_SECONDS):
                        event = await news.get()
                    is_heard = event is None or log.is_unread(event)
            while event is not None and (event := await news.get()) is not None:
                for line in log.read([event]):
                    yield line
            for line in log.read(await self._cluster.asked(client.get_events(name))):
                yield line
        finally:
            over.cancel()
            client.unsubscribe_topic(name)

    async def ended(self, name: str) -> Ended:
        future = self._future
        if future is None:
            return Ended(1, "Dask does not know it any more: its scheduler may have begun anew")
        if future.status == "pending":
            raise EngineAway(f"Dask has not ended {name}, though its log has")
        if future.status != "finished":
            error = (
                await self._cluster.asked(future.exception()) if future.status == "error" else None
            )
            return Ended(1, f"Dask has given it up: {error or future.status}")
        code = int(await self._cluster.asked(future.result()))
        return Ended(128 - code if code < 0 else code)

    # -- end -------------------------------------------------------------------------------------

    async def stop(self, name: str, grace_seconds: float) -> None:
        await stop(self._cluster, name, grace_seconds)

    async def remove(self, name: str) -> None:
        await remove(self._cluster, name)


async def stop(cluster: DaskCluster, name: str, grace_seconds: float) -> None:
    """Dask itself would let a task go on that has begun."""
    client, future = await cluster.client(), await cluster.found(name)
    busy = await cluster.asked(client.processing())
    if workers := [address for address, keys in busy.items() if name in keys]:
        ends = client.run(there.ending(), name, grace_seconds, workers=workers)
        await cluster.asked(ends, grace_seconds + END_SECONDS)
    elif future is not None:
        await cluster.asked(client.cancel([future], force=True))


async def remove(cluster: DaskCluster, name: str) -> None:
    client, future = await cluster.client(), await cluster.found(name)
    if future is not None:
        if future.status == "pending":
            await stop(cluster, name, 0)
        await cluster.asked(client.unpublish_dataset(name))
    await cluster.asked(client.run_on_scheduler(there.forgetting(), name))


async def names_of_all(cluster: DaskCluster) -> list[str]:
    """Of the programs of any job, and of what else is published there."""
    client = await cluster.client()
    return [str(name) for name in await cluster.asked(client.list_datasets())]


async def _over(future: Any) -> None:
    """Whatever its end is. `distributed.wait` would need a default client, which ours is not."""
    with suppress(Exception):
        await future.exception()


class _Log:
    """Each line once, from behind a place on: a run, and how many of its lines were read."""

    def __init__(self, after: str) -> None:
        self._run, _, count = after.partition(":")
        self._read = {self._run: int(count or 0)}

    def is_unread(self, event: Any) -> bool:
        run, first, lines = event[1]
        return bool(first + len(lines) > self._read.get(run, 0))

    def read(self, events: Iterable[Any]) -> Iterable[Line]:
        told = [message for _, message in events]
        runs = [message[0] for message in told]
        if self._run in runs:  # runs before it were read to their ends
            told = told[runs.index(self._run) :]
        for run, first, lines in told:
            for number, text in enumerate(lines, first + 1):
                if number > self._read.get(run, 0):
                    self._read[run] = number
                    self._run = run
                    yield Line(text, f"{run}:{number}")
