"""The programs whose work the archives hold.

`make.py` runs a program's `write` with the SDK of an earlier release, so these modules may import
only names that those releases have. The tests then give the same `declare` to today's SDK. If you
change what a program declares, the tests no longer continue the same code.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

# The stored sleeps, delays and schedules are due after this time. `make.py` must end before that.
PAUSE_S = 90


class Ledger:
    """The side effects of a program, each as a pair of a text and an idempotency key."""

    def __init__(self, *, hangs: bool = False) -> None:
        self.effects: list[list[str]] = []
        self.is_of_earlier_release = hangs

    def add(self, text: str, key: object = "") -> None:
        self.effects.append([text, str(key)])

    async def cut_off(self) -> None:
        """Never returns in the earlier release, so the job is still running when its nodes end."""
        if self.is_of_earlier_release:
            await asyncio.Event().wait()

    async def wait_for(self, text: str, count: int = 1) -> None:
        async def has_happened() -> bool:
            return sum(each == text for each, _ in self.effects) >= count

        await until(has_happened, f"the effect {text!r}")


@asynccontextmanager
async def suspending(worker: Any) -> AsyncIterator[None]:
    """Runs a worker for the block. Its stop suspends the functions that wait, which would otherwise
    stay on the worker for a minute."""
    async with worker:
        yield
        await asyncio.sleep(2)  # The functions reach their waits.


async def until(condition: Callable[[], Awaitable[Any]], what: str) -> Any:
    """Returns the first true result of `condition`."""
    for _ in range(200):
        if result := await condition():
            return result
        await asyncio.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}")


async def until_status(client: Any, job_id: str, status: str) -> None:
    async def has_status() -> bool:
        return (await client.jobs.get(job_id)).status == status

    await until(has_status, f"job {job_id} to be {status}")
