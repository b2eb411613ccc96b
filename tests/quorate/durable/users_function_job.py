"""Turns a function of `functions_of_users` into a job."""

from typing import Any

from attempts import Attempts
from functions_of_users import Function, Steps

from quorate import Context
from quorate.testing.memory_step_store import MemoryStepStore


def job(function: Function, store: MemoryStepStore) -> tuple[Attempts, Steps]:
    step = Steps()

    async def task(ctx: Context) -> Any:
        return await function(ctx, step)

    for number, event in enumerate(("b", "a", "a"), 1):
        store.send(event, number)
    return Attempts(task, store), step
