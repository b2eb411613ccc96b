"""One browser for all tests of the dashboard, and one node for the tests of a module."""

from collections.abc import AsyncIterator
from itertools import count
from typing import TYPE_CHECKING

import pytest_asyncio

from quorate import Client
from quorate.testing import local_node

if TYPE_CHECKING:
    from dashboard_desk import Desk

DESK_NUMBERS = count(100)  # All have three digits, so that no name is a part of another.


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_browser() -> AsyncIterator[None]:
    """Keeps Chromium running, because its start costs more than most tests."""
    from browser import chromium  # This import skips the test if Playwright is missing.

    async with chromium():
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def shared_node() -> AsyncIterator[tuple[str, str]]:
    """Yields the URL of a node for all tests of a module, and an admin's key."""
    async with local_node() as url:
        async with Client(url) as anybody:
            key = (await anybody.access.init()).key
        yield url, key


@pytest_asyncio.fixture(loop_scope="session")
async def desk(shared_node: tuple[str, str]) -> AsyncIterator[Desk]:
    # These imports skip the test if Playwright is missing.
    from browser import browsing
    from dashboard_desk import Desk

    url, key = shared_node
    async with Client(url, key=key) as client, browsing(url) as at:
        await at.page.goto(f"{url}/dashboard/icon.svg")
        await at.page.evaluate("key => sessionStorage.setItem('key', key)", key)
        yield Desk(at, client, key, f"desk{next(DESK_NUMBERS)}")
