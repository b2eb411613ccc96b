"""The built-in task `kubernetes`, which runs a pod as a Kubernetes Job in the worker's configured
namespace."""

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from ....executors import GetContext, Tools, read_payload
from ....wire import decoders
from ..kubernetes.task_payload import KubernetesPayload
from .base import EngineExecutor

_decoder = decoders.decoder(KubernetesPayload)


class KubernetesJob(EngineExecutor):
    """Runs jobs as Kubernetes Jobs. The permissions of the worker's account limit what they may
    do."""

    cleans_up_orphans = True

    def __init__(self, tools: Tools) -> None:
        super().__init__(tools)
        self._tools = tools

    @cached_property
    def _api(self) -> Any:
        from ..kubernetes.credentials import find_api_credentials
        from ..kubernetes.engine import KubernetesApi

        api = KubernetesApi(find_api_credentials(), self._tools.engines.kubernetes)
        self._tools.on_closing.append(api.close)
        return api

    async def start(self, payload: bytes, get_context: GetContext) -> Any:
        """Runs the pod. Returns the result that its program reports, or else the same output as the
        task `command`."""
        from ..kubernetes.engine import KubernetesEngine

        task_payload: KubernetesPayload = read_payload(payload, _decoder, "kubernetes")
        context = get_context()

        def report_progress(text: str) -> None:
            context.progress(message=text or "The program is running.")

        engine = KubernetesEngine(self._api, task_payload, report_progress)
        return await self.follow(
            context, engine, task_payload.payload, grace_seconds=task_payload.stop_seconds
        )

    async def left(self) -> Iterable[str]:
        from ..kubernetes.engine import list_kubernetes_jobs

        return await list_kubernetes_jobs(self._api)

    async def discard(self, name: str) -> None:
        from ..kubernetes.engine import remove_kubernetes_job

        await remove_kubernetes_job(self._api, name)
