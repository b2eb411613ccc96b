"""A project wraps an async task for its blocking code, and mocks the task in its tests."""

import asyncio
import functools
import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task()
async def send_receipt(order: int) -> None:
    effect("receipts", order)


def blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(order: int) -> Any:
        return asyncio.run(function(order))

    return call


class Blocking:
    def __init__(self, function: Callable[..., Any]) -> None:
        functools.update_wrapper(self, function)
        self._wrapped = function

    def __call__(self, order: int) -> Any:
        return asyncio.run(self._wrapped(order))


DECORATORS: dict[str, Any] = {"function": blocking, "class": Blocking}


@scenario(decorator=DECORATORS)
async def blocking_wrapper(stage: Stage, decorator: str) -> None:
    """FastAPI and asgiref ask `inspect` whether a call belongs on the event loop."""
    wrapper = DECORATORS[decorator](send_receipt)
    effect("runs on the event loop", inspect.iscoroutinefunction(wrapper))


@scenario(autospec=[None, True])
async def patched_task(stage: Stage, autospec: bool | None) -> None:
    tasks = SimpleNamespace(send_receipt=send_receipt)
    with mock.patch.object(tasks, "send_receipt", autospec=autospec) as patched:
        patched.submit_sync.return_value = "job"
        effect("gets the mock's value", tasks.send_receipt.submit_sync(7) == "job")
