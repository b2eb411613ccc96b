"""Temporary folders that are cleaned up even after their process is killed.

Each folder is locked by its process. Creating a folder deletes the unlocked ones of the same kind,
which may be large and contain payloads.
"""

import fcntl
import os
import shutil
import tempfile
from glob import escape
from pathlib import Path

END = ".scratch"  # Keeps users' own folders, such as quorate-backup-20261224, from matching.


class LockedTempFolder:
    """A locked temporary folder at `path`, deleted by `close` or at the end of its `with` block.
    The name's prefix `start` and suffix `end` must be unique to this kind of folder."""

    def __init__(self, start: str, end: str = END, within: Path | None = None) -> None:
        within = Path(tempfile.gettempdir()) if within is None else within
        for old in within.glob(f"{escape(start)}*{escape(end)}"):
            if (lock := _try_lock(old)) is not None:
                shutil.rmtree(old, ignore_errors=True)
                os.close(lock)
        while True:
            self.path = Path(tempfile.mkdtemp(prefix=start, suffix=end, dir=within))
            self._lock = _try_lock(self.path)
            if self.path.exists():  # Another process may have deleted it before the lock.
                break
            self._unlock()

    def close(self) -> None:
        """Deletes the folder and its contents."""
        shutil.rmtree(self.path, ignore_errors=True)
        self._unlock()

    def _unlock(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *reason: object) -> None:
        self.close()


def _try_lock(folder: Path) -> int | None:
    """Locks a folder and returns the descriptor. Returns None if the lock is unavailable."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor
