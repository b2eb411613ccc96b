"""Backups, point-in-time restore, and copies in object stores.

A full backup is a tar file with a `Manifest`, a snapshot of the state at one log index and
optionally the job history. `BackupReader` opens such a file. The log archive (`log_archive.py`) is
a continuous backup of every applied entry. A restore loads a full backup, replays the archive to
the requested time, and writes the data folder of a new cluster.

Invariants:

* A backup file appears completely or not at all, and is verified before it is restored.
* Each replayed entry is checked against the recorded state digest, so gaps are detected.
* A restored cluster has a new id, so it never mixes with the nodes or backups of the old one.
"""

from typing import TYPE_CHECKING, Any

from .errors import BackupError

if TYPE_CHECKING:
    from .manifest import Manifest
    from .open_compressed_backup import open_backup_file
    from .tar_format import BackupReader

__all__ = ["BackupError", "BackupReader", "Manifest", "open_backup_file"]


def __getattr__(name: str) -> Any:
    """Import the other public names lazily, because most nodes need only `BackupError`."""
    if name not in __all__:
        raise AttributeError(f"module 'cluster.backup' has no attribute {name!r}")
    from . import open_compressed_backup

    return getattr(open_compressed_backup, name)
