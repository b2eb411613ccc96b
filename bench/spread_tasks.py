"""The application of `bench.spread`. It has several tasks of each kind, because jobs of different
tasks cannot share all of the leader's work."""

from collections.abc import Callable
from typing import Any

from quorate import Context, Scheduler

TASKS_MAX = 5
app = Scheduler(name="spread")


async def noop(payload: str) -> None:
    """The cheapest job there is."""


def blocking(payload: str) -> None:
    """The cheapest job that runs in a thread."""


def logs(payload: str, ctx: Context) -> None:
    ctx.log("done")


_functions: tuple[Callable[..., Any], ...] = noop, blocking, logs
for _function in _functions:
    for _number in range(TASKS_MAX):
        app.task(f"{_function.__name__}_{_number}")(_function)
