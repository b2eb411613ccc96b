"""Detects changes to Python files, for `quorate dev --reload`."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SKIPPED_FOLDERS = frozenset({"node_modules", "__pycache__", "site-packages", "venv"})


class SourceWatcher:
    """Watches the Python files under a folder, except hidden folders and installed packages."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()
        self._start()

    def _start(self) -> None:
        folders = _folders(self._root)
        self._watched = set(folders)
        self._links = _links_by_target(folders)
        outside = {target.parent for target in self._links} - self._watched
        try:
            self._changes = _watch([*folders, *outside])
        except FileNotFoundError:
            if all(folder.exists() for folder in (*folders, *outside)):
                raise
            self._start()  # A folder was removed meanwhile.

    def changed(self) -> str | None:
        """Returns the path of a file that was added, changed or removed since the last call, or
        None."""
        changes = next(self._changes)
        added = [Path(path) for change, path in changes if change.name == "added"]
        added = [path for path in added if path.parent in self._watched]
        new_folders = [path for path in added if _is_watched(path.name) and path.is_dir()]
        paths = [Path(path) for _, path in changes]
        files = self._sources(paths)
        if new_folders or any(file in paths and file.is_symlink() for file in files):
            previous = self._changes
            self._start()
            files += self._sources([Path(path) for _, path in next(previous)])
        for new_folder in new_folders:  # Its first files are older than its watch.
            files += [file for folder in _folders(new_folder) for file in folder.glob("*.py")]
        return os.path.relpath(min(files), self._root) if files else None

    def _sources(self, paths: list[Path]) -> list[Path]:
        """Returns the project's Python files that are these paths, or that link to them."""
        own = [path for path in paths if path.suffix == ".py" and path.parent in self._watched]
        return own + [self._links[path] for path in paths if path in self._links]


def _links_by_target(folders: list[Path]) -> dict[Path, Path]:
    """Finds the Python files that are symbolic links. An edit changes only the target's folder."""
    files = (file for folder in folders for file in folder.glob("*.py"))
    links = filter(os.path.islink, files)
    return {link.resolve(): link for link in links if os.access(link, os.R_OK)}


def _watch(folders: list[Path]) -> Iterator[set[tuple[Any, str]]]:
    """Watches each folder by itself. A recursive watch would fail at an unreadable folder, and
    spend the system's limited watches on installed packages."""
    from watchfiles import watch

    changes = watch(
        *folders,
        recursive=False,
        watch_filter=None,
        debounce=200,
        rust_timeout=1,
        yield_on_timeout=True,
    )
    next(changes)  # The generator starts to watch only now.
    return changes


def _folders(root: Path) -> list[Path]:
    found = []
    for folder, names, _ in os.walk(root):
        names[:] = filter(_is_watched, names)
        found.append(Path(folder))
    return found


def _is_watched(folder_name: str) -> bool:
    return folder_name not in SKIPPED_FOLDERS and not folder_name.startswith(".")
