"""A wait with a time limit, for the steps of a worker's shutdown."""

from __future__ import annotations

import asyncio
from typing import Any


async def within(work: Any, seconds: float | None) -> bool:
    """Awaits `work` for at most `seconds`, and returns whether it finished."""
    try:
        await asyncio.wait_for(work, seconds)
    except TimeoutError:
        return False
    return True
