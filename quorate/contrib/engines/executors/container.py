"""The built-in task `container`, which runs an image with Docker or Podman.

Anyone who can start arbitrary containers is root on that host. A worker therefore takes such jobs
only if it is configured with a list of allowed images.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from ....executors import GetContext, Tools, read_payload
from ....wire import decoders
from ..base import retry_while_unavailable
from ..containers.engine import ContainerEngine, list_container_names, remove_container
from ..containers.task_payload import ContainerPayload, check_allowed
from .base import EngineExecutor

_decoder = decoders.decoder(ContainerPayload)


class ContainerJob(EngineExecutor):
    """Runs jobs as containers on the worker's Docker or Podman engine."""

    cleans_up_orphans = True

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self._tools = tools

    async def start(self, payload: bytes, get_context: GetContext) -> Any:
        """Runs the container. Returns the result that its program reports, or else the same output
        as the task `command`."""
        task_payload: ContainerPayload = read_payload(payload, _decoder, "container")
        rules, api = self._tools.containers, self._tools.container_engine()
        check_allowed(rules, task_payload)
        context = get_context()

        def report_progress(text: str) -> None:
            context.progress(message=text)

        try:
            engine_id = await retry_while_unavailable(api.where)
        except asyncio.CancelledError:
            raise asyncio.CancelledError from None  # The traceback would tell the user nothing.
        engine = ContainerEngine(api, engine_id, task_payload, rules, report_progress)
        return await self.follow(
            context, engine, task_payload.payload, grace_seconds=task_payload.stop_seconds
        )

    async def left(self) -> Iterable[str]:
        return await list_container_names(self._tools.container_engine())

    async def discard(self, name: str) -> None:
        await remove_container(self._tools.container_engine(), name)
