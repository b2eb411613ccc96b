"""Runs the same application on a node in virtual time, and under the test kit."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorate import JobFailed, QuorateError, Scheduler
from quorate.testing import eager
from tests.quorate.durable.shop_releases import open_shop

PLACES = pytest.mark.parametrize("place", ["node", "kit"])
FORMS = pytest.mark.parametrize("form", ["async", "plain"])


@asynccontextmanager
async def running(
    place: str, declare: Callable[[Scheduler], Any], **settings: Any
) -> AsyncIterator[Scheduler]:
    if place == "kit":
        app = Scheduler(name="shop")
        declare(app)
        with eager(app):
            yield app
        return
    async with open_shop(**settings) as shop:
        app = Scheduler(shop.site.url, name="shop")
        shop.site._stack.push_async_callback(app.close)
        declare(app)
        await shop.site.start(app, release="1")
        yield app


async def outcome(app: Scheduler, job: Any) -> Any:
    """Returns the job's result, the type of its error, or "stopped" if it or a job below it has."""
    for _ in range(2):
        try:
            async with asyncio.timeout(30):
                return await job.result()
        except JobFailed as error:
            return error.error_type
        except QuorateError as error:
            assert "has stopped" in str(error)
            return "stopped"
        except TimeoutError:
            pending = await app.client.jobs.list(status="pending")
            if any(each.error_type == "ReplayDiverged" for each in pending.items):
                return "stopped"
    raise AssertionError("the job has neither ended nor stopped")
