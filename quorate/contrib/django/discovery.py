"""Finds the modules of a project that declare tasks."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from django.apps import apps
from django.utils.module_loading import autodiscover_modules

LEFT_OUT = frozenset({"migrations", "tests", "testing", "node_modules"})
# A module with tasks must import Django's `task` or Quorate's `Scheduler`.
IMPORTS = re.compile(
    rb"^from\s+(?:django[._]tasks[\w.]*\s+import\s+(?:\([^)]*|[^\n(]*)\btask\b"
    rb"|quorate[\w.]*\s+import\s+(?:\([^)]*|[^\n(]*)\bScheduler\b)",
    re.MULTILINE,
)


def import_tasks() -> None:
    """Imports each installed app's `tasks` module, and its other modules that declare tasks.
    Workers must also know the tasks of a module that only a view imports."""
    autodiscover_modules("tasks")
    for name in sorted(_declaring()):
        import_module(name)


def _declaring() -> Iterator[str]:
    for app in apps.get_app_configs():
        if app.name.partition(".")[0] in ("django", "django_tasks", "quorate"):
            continue
        root = Path(app.path)
        for path in root.rglob("*.py"):
            parts = path.relative_to(root).with_suffix("").parts
            is_test = parts[-1].startswith("test") or not LEFT_OUT.isdisjoint(parts)
            if is_test or not all(part.isidentifier() for part in parts):
                continue
            if IMPORTS.search(path.read_bytes()):
                yield ".".join((app.name, *(part for part in parts if part != "__init__")))
