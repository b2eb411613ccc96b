"""Sends a value as an argument, a result or a step's result, for the tests of values."""

from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

from quorate import Batch, Context, JobFailed, NonRetryable, QuorateError, Scheduler
from quorate.testing import eager

ARGUMENT_ROUTES = ["argument", "named", "many"]
ROUTES = [*ARGUMENT_ROUTES, "result", "step"]
ALL_ROUTES = [*ROUTES, "call", "workflow", "batch"]


def exact(value: Any) -> Any:
    """Describes a value with all its types, independently of the codec's own comparison."""
    if isinstance(value, BaseModel):
        return type(value), exact(vars(value)), value.model_fields_set
    if isinstance(value, msgspec.Struct):
        return type(value), exact(msgspec.structs.asdict(value))
    if hasattr(value, "__dataclass_fields__"):
        return type(value), exact(vars(value))
    if isinstance(value, frozendict):
        return frozendict, exact(dict(value))
    if isinstance(value, dict):
        return {exact(key): exact(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value), [exact(item) for item in value]
    return type(value), value


def refused(route: str, problem: str) -> pytest.RaisesExc[Exception]:
    """Expects the error of a value that would change. A step has run by then, so its job stops."""
    if route == "step":
        return pytest.raises(QuorateError, match=f"has stopped: .*{problem}")
    return pytest.raises((NonRetryable, JobFailed), match=problem)


def send(route: str, kind: Any, value: Any) -> Any:
    """Sends the value along one route, and returns what arrives."""
    app, arrived = Scheduler(name="shop"), []

    @app.task()
    async def one(item: kind) -> None:
        arrived.append(item)

    @app.task()
    async def two(number: int, item: kind = None) -> None:
        arrived.append(item)

    @app.task()
    async def make() -> kind:
        return value

    @app.task()
    async def durable(ctx: Context) -> None:
        arrived.append(await ctx.run("make", make.function))

    @app.task()
    async def caller(ctx: Context) -> None:
        await ctx.call("one", one, await ctx.call("make", make))

    if route == "batch":

        @app.task(batch=Batch(size=10))
        async def rows(items: list[kind]) -> list[kind]:
            return items

    flow = app.workflow("flow")
    if route == "workflow":
        flow.add(one, after=flow.add(make))

    with eager(app):
        if route == "batch":
            return rows.submit_sync(value).result()
        if route == "result":
            return make.submit_sync().result()
        routes: dict[str, Any] = {
            "argument": lambda: one.submit_sync(value),
            "named": lambda: two.submit_sync(1, item=value),
            "many": lambda: one.submit_many_sync([value])[0],
            "step": durable.submit_sync,
            "call": caller.submit_sync,
            "workflow": flow.submit_sync,
        }
        routes[route]().result()
    return arrived[0]
