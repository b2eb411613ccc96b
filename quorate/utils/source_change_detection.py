"""Detects changes to Python files, for `quorate dev --reload`."""

from __future__ import annotations

import os
from pathlib import Path

SKIPPED_FOLDERS = frozenset({"node_modules", "__pycache__", "site-packages", "venv"})
FILES_MAX = 20_000


class SourceWatcher:
    """Watches the Python files under a folder, except hidden folders and installed packages."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._mtimes = self._scan()

    def changed(self) -> str | None:
        """Returns the path of a file that was added, changed or removed since the last call, or
        None."""
        previous, self._mtimes = self._mtimes, self._scan()
        if previous == self._mtimes:
            return None
        differences = previous.items() ^ self._mtimes.items()
        return os.path.relpath(min(differences)[0], self._root)

    def _scan(self) -> dict[str, int]:
        mtimes: dict[str, int] = {}
        for folder, names, files in os.walk(self._root):
            names[:] = [n for n in names if n not in SKIPPED_FOLDERS and not n.startswith(".")]
            for name in files:
                if name.endswith(".py") and len(mtimes) < FILES_MAX:
                    path = os.path.join(folder, name)  # noqa: PTH118 - thousands, twice a second
                    try:
                        mtimes[path] = os.stat(path).st_mtime_ns  # noqa: PTH116
                    except OSError:  # Deleted during the scan.
                        continue
        return mtimes
