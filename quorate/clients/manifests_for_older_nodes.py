"""Sends a manifest without the parts that a cluster's feature level does not allow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from msgspec import UNSET, Raw, json
from msgspec.structs import replace

from ..errors import QuorateError
from ..wire.applications import (
    DeclaredTaskRequest,
    ParameterRequest,
    VersionRequest,
    has_exact_contracts,
    without_exact_contracts,
)
from .strict_mode import warn_once

T = TypeVar("T")
V = TypeVar("V", bound=VersionRequest)


def without_schemas(task: DeclaredTaskRequest) -> DeclaredTaskRequest:
    parameters = [replace(each, schema=UNSET) for each in task.parameters]
    return replace(task, parameters=parameters, result=UNSET)


def _without_key_paths(task: str, options: Raw) -> Raw:
    fields = json.decode(options, type=dict[str, Raw])
    if "key_paths" not in fields:
        return options
    if any(json.decode(fields.pop("key_paths")).values()):
        warn_once(
            f"the cluster is below feature level 15, so jobs of {task} that come over HTTP get no "
            "limit keys from their arguments: upgrade the cluster, and restart the workers",
            once_per=("no key paths", task),
        )
    return Raw(json.encode(fields))


def has_contracts(request: VersionRequest) -> bool:
    return any(task.contract for task in request.manifest.tasks.values())


async def _send_continuing(send: Callable[[V], Awaitable[T]], request: V) -> T:
    """Sends a version. Below feature level 17, it sends it again without `continue_runs`."""
    workflows = request.manifest.workflows
    try:
        return await send(request)
    except QuorateError as error:
        is_too_new = error.code in ("validation", "feature_level") and "continue_runs" in str(error)
        if not is_too_new:
            raise
    warn_once(
        "the cluster is below feature level 17, so continue_runs has no effect: upgrade the "
        "cluster, and deploy again",
        once_per=("no continued runs",),
    )
    workflows = {name: replace(each, continue_runs=False) for name, each in workflows.items()}
    return await send(replace(request, manifest=replace(request.manifest, workflows=workflows)))


async def send_exact(send: Callable[[V], Awaitable[T]], request: V) -> T:
    """Sends a version. Below feature level 16, it sends it again without its exact contracts."""
    send = partial(_send_continuing, send)
    try:
        return await send(request)
    except QuorateError as error:
        is_unknown = error.code == "validation" and "exact" in str(error)
        is_too_new = is_unknown or error.code == "feature_level"
        if not is_too_new or not has_exact_contracts(request.manifest):
            raise
    return await send(replace(request, manifest=without_exact_contracts(request.manifest)))


async def send_version(
    send: Callable[[V], Awaitable[T]],
    request: V,
    older_parameters: Callable[[str], list[ParameterRequest]],
) -> T:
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
        name: DeclaredTaskRequest(older_parameters(name), _without_key_paths(name, task.options))
        for name, task in request.manifest.tasks.items()
    }
    request.manifest = replace(request.manifest, tasks=tasks)
    return await send(request)
