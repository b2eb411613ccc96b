"""The built-in task `dask`: a program on a worker of a Dask cluster."""

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from ....executors import GetContext, Tools, read_payload
from ....wire import decoders
from ..dask.task_payload import DaskPayload
from .base import EngineExecutor

_decoder = decoders.decoder(DaskPayload)


class DaskJob(EngineExecutor):
    """Runs jobs through the Dask scheduler that the worker is configured with."""

    cleans_up_orphans = True

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self._tools = tools

    @cached_property
    def _cluster(self) -> Any:
        from ..dask.engine import DaskCluster

        cluster = DaskCluster(self._tools.engines.dask)
        self._tools.on_closing.append(cluster.close)
        return cluster

    async def start(self, payload: bytes, get_context: GetContext) -> Any:
        """Runs the program. Returns the result that it reports, or else the same output as the task
        `command`."""
        from ..dask.engine import DaskEngine

        task_payload: DaskPayload = read_payload(payload, _decoder, "dask")
        engine = DaskEngine(self._cluster, task_payload)
        return await self.follow(
            get_context(), engine, task_payload.payload, grace_seconds=task_payload.stop_seconds
        )

    async def left(self) -> Iterable[str]:
        from ..dask.engine import list_dataset_names

        return await list_dataset_names(self._cluster)

    async def discard(self, name: str) -> None:
        from ..dask.engine import remove_dask_work

        await remove_dask_work(self._cluster, name)
