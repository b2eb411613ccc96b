"""One browser for all tests of the dashboard."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_browser() -> AsyncIterator[None]:
    """Keeps Chromium running, because its start costs more than most tests."""
    from browser import chromium  # This import skips the test if Playwright is missing.

    async with chromium():
        yield
