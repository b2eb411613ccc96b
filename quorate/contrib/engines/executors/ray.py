"""The built-in task `ray`, which runs a program on a Ray cluster through the Jobs API."""

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from ....executors import GetContext, Tools, read_payload
from ....wire import decoders
from ..ray.task_payload import RayPayload
from .base import EngineExecutor

_decoder = decoders.decoder(RayPayload)


class RayJob(EngineExecutor):
    """Runs jobs on the Ray cluster that the worker is configured with."""

    cleans_up_orphans = True

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self._tools = tools

    @cached_property
    def _api(self) -> Any:
        from ..ray.engine import RayApi

        api = RayApi(self._tools.engines.ray)
        self._tools.on_closing.append(api.close)
        return api

    async def start(self, payload: bytes, get_context: GetContext) -> Any:
        """Runs the program. Returns the result that it reports, or else the same output as the task
        `command`."""
        from ..ray.engine import RayEngine

        task_payload: RayPayload = read_payload(payload, _decoder, "ray")
        engine = RayEngine(self._api, task_payload)
        return await self.follow(
            get_context(), engine, task_payload.payload, grace_seconds=task_payload.stop_seconds
        )

    async def left(self) -> Iterable[str]:
        from ..ray.engine import list_ray_jobs

        return await list_ray_jobs(self._api)

    async def discard(self, name: str) -> None:
        from ..ray.engine import remove_ray_job

        await remove_ray_job(self._api, name)
