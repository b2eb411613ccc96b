"""Applies an action to several items, reports each failure, and continues with the rest."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from .output import complain


async def do_each(what: str, names: Sequence[str], act: Callable[[str], Awaitable[None]]) -> int:
    """Calls `act` for each name, and returns the exit code: 1 if any call failed.

    It stops early only if no node responds, because every remaining call would time out too.
    """
    from ..errors import QuorateError, Unavailable

    code = 0
    for at, name in enumerate(names, 1):
        try:
            await act(name)
        except QuorateError as error:
            is_over = type(error) is Unavailable and at < len(names)
            left = f"; not tried: {', '.join(names[at:])}" if is_over else ""
            complain(f"{what} {name}: {error}{left}")
            code = 1
            if is_over:
                break
    return code
