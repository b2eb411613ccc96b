"""Checks the backup destinations at startup, when an operator is present to fix them."""

import asyncio
import logging

from cluster.actors.daemon_threads import run_in_daemon_thread
from cluster.backup import BackupError
from cluster.backup.known_destinations_file import (
    Destinations,
    read_destinations,
    require_store_access,
)
from cluster.backup.writable_check import require_folder
from cluster.consensus.log.data_folder_lock_and_checks import IDENTITY_FILE
from cluster.settings import Settings

log = logging.getLogger("quorate.keeper")

ANSWER_S = 10.0  # The timeout for a newly configured mount or store.


async def require_destinations(settings: Settings) -> None:
    """Raise BackupError if a newly configured backup folder is unwritable or its bucket is missing.

    An unreachable store causes only a warning. Destinations that this node has used before are not
    checked (see `cluster.backup.known_destinations_file`). The backup scheduler reports their
    problems.
    """
    folder, store = settings.backup_folder, settings.backup_store
    previous = read_destinations(settings.data)
    is_first = previous is None and not (settings.data / IDENTITY_FILE).exists()
    if folder is None or not (is_first or previous not in (None, Destinations.of(folder, store))):
        return
    from cluster.backup.object_store import describe_error

    try:
        async with asyncio.timeout(ANSWER_S):
            await run_in_daemon_thread(lambda: require_folder(folder))
    except TimeoutError:
        raise BackupError(
            f"the backup folder {folder} did not answer within {ANSWER_S:.0f} s: check the mount "
            "that it is on"
        ) from None
    except BackupError as error:
        raise BackupError(f"the setting backup_folder cannot be used: {error}") from error
    if not store:
        return
    try:
        async with asyncio.timeout(ANSWER_S):
            await run_in_daemon_thread(lambda: require_store_access(store))
    except BackupError as error:
        raise BackupError(f"the setting backup_store cannot be used: {error}") from error
    except Exception as error:  # Each storage library raises its own exceptions.
        log.warning("the backup store does not answer yet: %s", describe_error(error))
