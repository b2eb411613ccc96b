"""Detects that tasks have leaked all file descriptors. Every job would then fail at once, and the
worker would take and fail ever more jobs."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection

from .frame_decoding import Key


class Descriptors:
    """Watches the file descriptors of this process."""

    def __init__(self) -> None:
        self._holders: set[Key] | None = None  # the attempts that ran when descriptors ran out

    def are_lost(self, running: Callable[[], Collection[Key]]) -> bool:
        """Whether no descriptor is free, although all jobs that could have held them have ended."""
        if _is_one_free():
            self._holders = None
            return False
        if self._holders is None:
            self._holders = set(running())
        return self._holders.isdisjoint(running())


def _is_one_free() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno not in (errno.EMFILE, errno.ENFILE)
    return True
