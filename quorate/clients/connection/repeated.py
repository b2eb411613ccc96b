"""Changes that are refused because a request whose answer was lost has made them already."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...errors import Conflict

T = TypeVar("T")


async def or_done(
    change: Awaitable[T], look: Callable[[], Awaitable[T]], is_done: Callable[[T], bool]
) -> T:
    """What `change` answers; or else, if an earlier try of it did the work, what is there now."""
    try:
        return await change
    except Conflict as refused:
        if not refused.is_repeated or not is_done(found := await look()):
            raise
        return found
