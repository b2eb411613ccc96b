"""Records in the data folder which backup destinations the node last started with.

If a new destination is not writable, that is a configuration mistake, and the node refuses to
start. If a previously used one is not writable, that is an outage, such as a late mount, and the
node starts anyway because the cluster may need it.
"""

import hashlib
import logging
from contextlib import closing
from pathlib import Path

import msgspec

from cluster.consensus.log.file_system_interface import OS_FILES, write_atomically

from .errors import BackupError

FILE = "backup-places.json"

log = logging.getLogger("quorate.backup")


class Destinations(msgspec.Struct, frozen=True):
    """The backup folder ("" for none), and a hash of the store's URL, which may contain a
    password."""

    folder: str
    store: str

    @classmethod
    def of(cls, folder: Path | None, store: str) -> Destinations:
        return cls(str(folder or ""), hashlib.sha256(store.encode()).hexdigest() if store else "")


def read_destinations(data: Path) -> Destinations | None:
    """Return the recorded destinations, or None if the file is missing or unreadable."""
    try:
        return msgspec.json.decode((data / FILE).read_bytes(), type=Destinations)
    except OSError, msgspec.MsgspecError:
        return None


def record_destinations(data: Path, destinations: Destinations) -> None:
    """Record the destinations durably. A failure is only logged, and the old record stays."""
    if read_destinations(data) == destinations:
        return
    try:
        write_atomically(OS_FILES, data / FILE, msgspec.json.encode(destinations) + b"\n")
    except OSError as error:
        log.warning(
            "Cannot record the backup destinations in %s: %s. The previous record is kept. "
            "Backups are not affected: the node uses this file only to recognize changed backup "
            "settings when it starts.",
            data / FILE,
            error.strerror,
        )


def require_store_access(address: str) -> None:
    """Raise BackupError if the store reports a missing bucket or denies access. If the store is
    unreachable, its library's exception propagates."""
    from .object_store import ObjectStoreFolder

    try:
        with closing(ObjectStoreFolder(address)) as store:
            store.require_bucket()
    except PermissionError as error:
        raise BackupError(
            f"the backup store {address} refuses these credentials: {error}"
        ) from error
