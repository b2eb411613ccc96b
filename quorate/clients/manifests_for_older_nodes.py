"""Sends a manifest without its contracts to a cluster below feature level 15."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from ..errors import QuorateError
from ..wire.applications import DeclaredTaskRequest, VersionRequest

T = TypeVar("T")
V = TypeVar("V", bound=VersionRequest)


def without_schemas(task: DeclaredTaskRequest) -> DeclaredTaskRequest:
    parameters = [replace(each, schema=UNSET) for each in task.parameters]
    return replace(task, parameters=parameters, result=UNSET)


def has_contracts(request: VersionRequest) -> bool:
    return any(task.contract for task in request.manifest.tasks.values())


async def send_version(send: Callable[[V], Awaitable[T]], request: V) -> T:
    """Sends a version. If the cluster takes it only without contracts, they are removed from
    `request`, so that a repetition names the same version."""
    try:
        return await send(request)
    except QuorateError as error:
        is_unknown = error.code == "validation" and any(
            name in str(error) for name in ("schema", "result")
        )
        if not (is_unknown or error.code == "feature_level") or not has_contracts(request):
            raise
    tasks = {
        name: replace(without_schemas(task), contract="")
        for name, task in request.manifest.tasks.items()
    }
    request.manifest = replace(request.manifest, tasks=tasks)
    return await send(request)
