"""Detects changes to Python files, for `quorate dev --reload`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

SKIPPED_FOLDERS = frozenset({"node_modules", "__pycache__", "site-packages", "venv"})
POLL_MS = 1_000


class SourceWatcher:
    """Watches the Python files under a folder, except hidden folders and installed packages."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()
        try:
            self._changes = self._watch()
        except OSError:  # A folder is not readable, or the system allows no further watches.
            self._changes = self._watch(
                force_polling=True, poll_delay_ms=POLL_MS, ignore_permission_denied=True
            )

    def changed(self) -> str | None:
        """Returns the path of a file that was added, changed or removed since the last call, or
        None."""
        paths: list[Path] = []
        for change, name in next(self._changes):
            path = Path(name)
            if change.name == "added" and path.is_dir():  # Its files may have no events.
                paths += path.rglob("*.py")
            elif path.suffix == ".py":
                paths.append(path)
        relative = (path.relative_to(self._root) for path in paths)
        return min((str(path) for path in relative if not _is_skipped(path)), default=None)

    def _watch(self, **options: Any) -> Iterator[set[tuple[Any, str]]]:
        from watchfiles import watch

        changes = watch(
            self._root,
            watch_filter=None,
            debounce=200,
            rust_timeout=1,
            yield_on_timeout=True,
            **options,
        )
        next(changes)  # The generator starts to watch only now.
        return changes


def _is_skipped(path: Path) -> bool:
    return any(name in SKIPPED_FOLDERS or name.startswith(".") for name in path.parent.parts)
