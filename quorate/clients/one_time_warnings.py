"""Logs each warning once per process."""

import logging
from collections.abc import Hashable

logger = logging.getLogger("quorate")

WARNINGS_MAX = 1_000

_warned: set[Hashable] = set()


def warn_once(message: str, *, once_per: Hashable) -> None:
    """`once_per` names a place in the program, such as a task. It must not contain a job's data."""
    if once_per not in _warned and len(_warned) < WARNINGS_MAX:
        _warned.add(once_per)
        logger.warning("%s", message)
