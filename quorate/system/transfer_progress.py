"""Lets the code that downloads or reads a backup report its progress to the command line, which it
must not import."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

type Report = Callable[[int, int | None], None]  # It takes the bytes done, and the total if known.

DISPLAY = ContextVar[Callable[[str], AbstractContextManager[Report]] | None](
    "quorate_transfer_display", default=None
)


def transfer(title: str) -> AbstractContextManager[Report]:
    """Yields the callback of a display, which lasts until the block ends."""
    display = DISPLAY.get()
    return nullcontext(lambda done, total: None) if display is None else display(title)
