"""Warns of clients that the test kit does not redirect."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from ..clients.transport import ON_DEFAULT_NODES

logger = logging.getLogger("quorate")


@contextmanager
def warning_of_other_clients() -> Iterator[None]:
    """Logs one warning if a client without an explicit address sends requests inside the block."""

    @cache
    def warn() -> None:
        logger.warning(
            "A Client or SyncClient without an address sends its requests to QUORATE_NODES or the "
            "local ports, and not to the test kit. Use app.client or app.client_sync, which the "
            "test kit redirects."
        )

    ON_DEFAULT_NODES.append(warn)
    try:
        yield
    finally:
        ON_DEFAULT_NODES.remove(warn)


@contextmanager
def allowing_other_clients() -> Iterator[None]:
    """Suppresses that warning, for a check that reads the real cluster beside the test kit."""

    def ignore() -> None:
        pass

    ON_DEFAULT_NODES.insert(0, ignore)
    try:
        yield
    finally:
        ON_DEFAULT_NODES.remove(ignore)
