"""Tasks with given parameters, for the tests of contracts."""

from collections.abc import Callable
from dataclasses import asdict, field, make_dataclass
from functools import wraps
from typing import Any

from pydantic import create_model

from quorate import Scheduler, Task
from quorate.application.arguments.argument_fit import fit_of_stored
from quorate.application.manifest import manifest_of
from quorate.wire.applications import (
    AnnounceRequest,
    DeclaredTaskRequest,
    DeployRequest,
    ParameterRequest,
)
from tests.quorate.application_site import Site

Refund = make_dataclass("Refund", [("order", int)])
PartialRefund = make_dataclass("Refund", [("order", int), ("cents", int, field(default=0))])


def by_days(days: int = 30) -> Any:
    return {"days": days}


def by_batch(batch: int = 500, days: int = 30) -> Any:
    return {"batch": batch, "days": days}


def by_user(user_id: int) -> Any:
    return {"user_id": user_id}


def by_order(order_id: int) -> Any:
    return {"order_id": order_id}


def with_carrier(order_id: int, carrier: str) -> Any:
    return carrier


def taking(kind: Any) -> Callable[..., Any]:
    def work(value: Any) -> Any:
        return asdict(value) if hasattr(value, "__dataclass_fields__") else value

    work.__annotations__["value"] = kind
    return work


def declare(app: Scheduler, function: Callable[..., Any], **options: Any) -> Task[Any]:
    @wraps(function)
    async def work(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    # From Python 3.14 on, `wraps` does not copy annotations that a test has assigned.
    work.__annotations__ = function.__annotations__
    task: Task[Any] = app.task("work", max_retries=0, **options)(work)
    return task


def offline(function: Callable[..., Any]) -> Task[Any]:
    return declare(Scheduler("http://127.0.0.1:1", name="shop"), function)


async def deploy(task: Task[Any], release: str, *accept: str) -> None:
    request = DeployRequest(manifest_of(task.app, release), accept=[*accept])
    await task.app.client.apps._deploy("shop", request)


def problem_of(old: Any, new: Any, value: Any) -> str:
    request = offline(taking(old)).job(value)
    return fit_of_stored(offline(taking(new)), bytes(request.payload), request.contract, "").problem


def model(name: str, fields: list[Any]) -> Any:
    return create_model(name, **{each[0]: (*each[1:], ...)[:2] for each in fields})


INT = "cd099a0669d0"  # as release 0.4.0 describes the type


async def announce_by_days(site: Site) -> str:
    manifest = manifest_of(declare(site.app(), by_days).app, "v1")
    parameters = [ParameterRequest("days", INT, optional=True)]
    manifest.tasks["work"] = DeclaredTaskRequest(parameters, manifest.tasks["work"].options)
    return (await site.client.apps._announce("shop", AnnounceRequest(manifest))).label
