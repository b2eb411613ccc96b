"""Detects changes to Python files, for `quorate dev --reload`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SKIPPED_FOLDERS = frozenset({"node_modules", "__pycache__", "site-packages", "venv"})


class SourceWatcher:
    """Watches the Python files under a folder, except hidden folders and installed packages."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()
        self._changes = _watch(self._root)

    def changed(self) -> str | None:
        """Returns the path of a file that was added, changed or removed since the last call, or
        None."""
        changes = next(self._changes)
        added = [Path(path) for change, path in changes if change.name == "added"]
        new_folders = [path for path in added if _is_watched(path.name) and path.is_dir()]
        if new_folders:
            previous = self._changes
            self._changes = _watch(self._root)
            changes |= next(previous)
        files = [Path(path) for _, path in changes if path.endswith(".py")]
        for new_folder in new_folders:  # Its first files are older than its watch.
            files += [file for folder in _folders(new_folder) for file in folder.glob("*.py")]
        return os.path.relpath(min(files), self._root) if files else None


def _watch(root: Path) -> Iterator[set[tuple[Any, str]]]:
    """Watches each folder by itself. A recursive watch would fail at an unreadable folder, and
    spend the system's limited watches on installed packages."""
    from watchfiles import watch

    folders = _folders(root)
    changes = watch(
        *folders,
        recursive=False,
        watch_filter=None,
        debounce=200,
        rust_timeout=1,
        yield_on_timeout=True,
    )
    try:
        next(changes)  # The generator starts to watch only now.
    except FileNotFoundError:
        if all(folder.exists() for folder in folders):
            raise
        return _watch(root)  # A folder was removed meanwhile.
    return changes


def _folders(root: Path) -> list[Path]:
    found = []
    for folder, names, _ in os.walk(root):
        names[:] = filter(_is_watched, names)
        found.append(Path(folder))
    return found


def _is_watched(folder_name: str) -> bool:
    return folder_name not in SKIPPED_FOLDERS and not folder_name.startswith(".")
