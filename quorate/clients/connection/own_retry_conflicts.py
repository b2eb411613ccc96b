"""Handles a conflict that a retried request has with its own earlier, successful attempt."""

from collections.abc import Awaitable, Callable

from ...errors import Conflict


async def ignore_own_conflict[T](
    change: Awaitable[T], read_state: Callable[[], Awaitable[T]], is_done: Callable[[T], bool]
) -> T:
    """Returns the result of `change`. If a retry of it gets a Conflict, fetches the current state
    with `read_state`, and returns that state if `is_done` accepts it."""
    try:
        return await change
    except Conflict as conflict:
        if not conflict.is_repeated or not is_done(state := await read_state()):
            raise
        return state
