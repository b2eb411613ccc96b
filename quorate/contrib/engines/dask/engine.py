"""Runs a job as a program on a Dask worker.

The work is a Dask task that is published as a dataset under its name. It therefore continues when
the client that submitted it is gone, and another client can find it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any

from ....errors import QuorateError
from ..base import EngineUnavailable, OutputLine, ProgramExit, restart_notice
from . import remote_code
from .task_payload import DaskPayload

CONNECT_SECONDS = 10.0
ANSWER_SECONDS = 30.0
END_SECONDS = 10.0  # How long to wait beyond the grace period.
POLL_SECONDS = 1.0  # The polling interval until the subscription has delivered a line.


def require_dask() -> None:
    """Raises QuorateError if the package is missing."""
    try:
        import distributed  # noqa: F401
    except ImportError:
        message = "Dask jobs need the package `distributed`: pip install 'quorate-scheduler[dask]'"
        raise QuorateError(message) from None


class DaskCluster:
    """The connection that all Dask jobs of a worker share."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._client: Any = None
        self._is_closed = False
        self._lock = asyncio.Lock()

    async def client(self) -> Any:
        """Returns a connected client, or raises EngineUnavailable."""
        async with self._lock:
            if self._is_closed:
                raise EngineUnavailable("The worker is stopping, so it does not connect to Dask.")
            if self._client is not None and self._client.status != "running":
                await self._disconnect()
            if self._client is None:
                from distributed import Client

                client: Any = Client(
                    self.address, asynchronous=True, set_as_default=False, timeout=CONNECT_SECONDS
                )
                self._client = await self.asked(client)
            return self._client

    async def asked[T](self, call: Awaitable[T], seconds: float = ANSWER_SECONDS) -> T:
        """Awaits a call of the client. Raises EngineUnavailable if the scheduler does not
        answer."""
        try:
            async with asyncio.timeout(seconds):
                return await call
        except (OSError, TimeoutError) as error:  # Dask's connection errors are OSErrors.
            message = str(error) or type(error).__name__
            raise EngineUnavailable(f"Cannot reach Dask at {self.address}: {message}") from error
        except (CancelledError, RuntimeError) as error:
            # Dask raises these for the futures and calls of a client that has lost its connection.
            if isinstance(error, RuntimeError) and self._is_connected():
                raise
            raise EngineUnavailable(
                f"The connection to Dask at {self.address} was lost."
            ) from error

    def _is_connected(self) -> bool:
        return self._client is not None and self._client.status == "running"

    async def found(self, name: str) -> Any:
        """Returns the future that is published under this name, or None."""
        client = await self.client()
        return await self.asked(client.get_dataset(name, default=None))

    async def close(self) -> None:
        """Closes the connection and prevents reconnecting, because nothing would close a
        new one.
        """
        self._is_closed = True
        await self._disconnect()

    async def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            await client.close()


class DaskEngine:
    """The `Engine` that runs one attempt of a job as a Dask task."""

    def __init__(self, cluster: DaskCluster, asked: DaskPayload) -> None:
        self.where = cluster.address
        self._cluster = cluster
        self._task_payload = asked
        self._future: Any = None  # The future that `lines` has followed.

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """Submits and publishes the task. If this worker dies before the task is published, Dask
        cancels the task."""
        if await self._cluster.found(name) is not None:
            return False
        client = await self._cluster.client()
        variables = {**environment, **self._task_payload.env}
        future = client.submit(
            remote_code.make_task_function(),
            name,
            self._task_payload.command,
            variables,
            key=name,
            pure=False,
            resources=self._task_payload.resources or None,
        )
        await self._cluster.asked(client.publish_dataset(future, name=name))
        return True

    # -- follow ----------------------------------------------------------------------------------

    async def lines(self, name: str, after: str) -> AsyncIterator[OutputLine]:
        """Yields the program's log lines, from the scheduler's stored events and from a
        subscription to new events. The two sources may overlap, but each line is yielded once.
        """
        future = self._future = await self._cluster.found(name)
        if future is None:
            return
        client = await self._cluster.client()
        events: asyncio.Queue[Any] = asyncio.Queue()
        client.subscribe_topic(name, events.put_nowait)
        completion = asyncio.ensure_future(_wait_done(future))
        completion.add_done_callback(lambda _: events.put_nowait(None))
        log, has_received = _Log(after), False
        try:
            # Only the delivery of an unread line proves that the subscription is active.
            while True:
                for line in log.read(await self._cluster.asked(client.get_events(name))):
                    yield line
                if has_received:
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_SECONDS):
                        event = await events.get()
                    has_received = event is None or log.is_unread(event)
            while event is not None and (event := await events.get()) is not None:
                for line in log.read([event]):
                    yield line
            for line in log.read(await self._cluster.asked(client.get_events(name))):
                yield line
        finally:
            completion.cancel()
            if client.status == "running":
                client.unsubscribe_topic(name)

    async def ended(self, name: str) -> ProgramExit:
        future = self._future
        if future is None:
            return ProgramExit(1, "The Dask task was deleted, or Dask's scheduler was restarted")
        # A lost connection cancels the client's futures, but the published task continues.
        if future.status in ("pending", "lost") or _is_disconnected(future):
            raise EngineUnavailable(
                f"The Dask task {name} has not ended, or its connection was lost. The worker "
                "keeps waiting for it."
            )
        if future.status != "finished":
            error = (
                await self._cluster.asked(future.exception()) if future.status == "error" else None
            )
            return ProgramExit(1, f"Dask could not run the program: {error or future.status}")
        code = int(await self._cluster.asked(future.result()))
        return ProgramExit(128 - code if code < 0 else code)

    # -- end -------------------------------------------------------------------------------------

    async def stop(self, name: str, grace_seconds: float) -> None:
        await stop(self._cluster, name, grace_seconds)

    async def remove(self, name: str) -> None:
        await remove_dask_work(self._cluster, name)


async def stop(cluster: DaskCluster, name: str, grace_seconds: float) -> None:
    """Stops the work. A waiting Dask task is cancelled. A running program gets a signal instead,
    because Dask cannot interrupt a task that has started.
    """
    client, future = await cluster.client(), await cluster.found(name)
    processing = await cluster.asked(client.processing())
    if workers := [address for address, keys in processing.items() if name in keys]:
        stop_call = client.run(
            remote_code.make_stop_function(), name, grace_seconds, workers=workers
        )
        await cluster.asked(stop_call, grace_seconds + END_SECONDS)
    elif future is not None:
        await cluster.asked(client.cancel([future], force=True))


async def remove_dask_work(cluster: DaskCluster, name: str) -> None:
    client, future = await cluster.client(), await cluster.found(name)
    if future is not None:
        if future.status == "pending":
            await stop(cluster, name, 0)
        await cluster.asked(client.unpublish_dataset(name))
    await cluster.asked(client.run_on_scheduler(remote_code.make_log_deleter(), name))


async def list_dataset_names(cluster: DaskCluster) -> list[str]:
    """Returns the names of all published datasets, including those of other applications."""
    client = await cluster.client()
    return [str(name) for name in await cluster.asked(client.list_datasets())]


def _is_disconnected(future: Any) -> bool:
    """Returns whether the future was cancelled locally. Such a future no longer belongs to its
    client."""
    client = future.client
    is_dropped = client.status != "running" or future.key not in client.futures
    return bool(future.status == "cancelled" and is_dropped)


async def _wait_done(future: Any) -> None:
    """Waits until the future has finished or failed. `distributed.wait` would need a default
    client.
    """
    with suppress(Exception):
        await future.exception()


class _Log:
    """Converts Dask events to log lines, and skips the lines that were already read.

    A log position consists of the id of a run and the number of lines read from that run.
    """

    def __init__(self, after: str) -> None:
        self._run, _, count = after.partition(":")
        self._read = {self._run: int(count or 0)}

    def is_unread(self, event: Any) -> bool:
        run, offset, lines = event[1]
        return bool(offset + len(lines) > self._read.get(run, 0))

    def read(self, events: Iterable[Any]) -> Iterable[OutputLine]:
        messages = [message for _, message in events]
        runs = [message[0] for message in messages]
        if self._run in runs:  # Earlier runs have been read completely.
            messages = messages[runs.index(self._run) :]
        for run, offset, lines in messages:
            if self._run and run not in self._read:  # Dask has lost a worker and repeats the task.
                self._run, self._read[run] = run, 0
                yield restart_notice(f"{run}:0")
            for number, text in enumerate(lines, offset + 1):
                if number > self._read.get(run, 0):
                    self._read[run] = number
                    self._run = run
                    yield OutputLine(text, f"{run}:{number}")
