"""Keeps every import path that a release of Quorate has had.

Importing an old name gives the same module object as importing the current name. Type checkers do
not run this code; the folder `quorate-stubs` gives them the old names that programs use.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # `typing` is not imported, because every program loads this module.
if TYPE_CHECKING:
    from types import CodeType, ModuleType

# Old name -> new name. An entry for a package covers its submodules. Entries are applied
# repeatedly, so a new name can be the old name of another entry.
MOVED: dict[str, str] = {
    "quorate.app": "quorate.application.app",
    "quorate.application.attempts.endless": "quorate.clients.endless",
    "quorate.application.attempts.offspring": "quorate.clients.offspring",
    "quorate.attempts": "quorate.application.attempts",
    "quorate.batching": "quorate.clients.batching",
    "quorate.calendar_files": "quorate.cli.calendar_files",
    "quorate.celery": "quorate.contrib.celery",
    "quorate.children": "quorate.cli.children",
    "quorate.cli.drill": "quorate.contrib.drill.cli",
    "quorate.cli.mcp": "quorate.contrib.mcp.server",
    "quorate.cli.mcp_tools": "quorate.contrib.mcp.mcp_tools",
    "quorate.cli.outbox": "quorate.contrib.outbox.cli",
    "quorate.cli.schedules.import_command": "quorate.contrib.importers.cli.import_command",
    "quorate.cli.schedules.import_files": "quorate.contrib.importers.cli.import_files",
    "quorate.cli.schedules.import_formats": "quorate.contrib.importers.cli.import_formats",
    "quorate.cli.schedules.import_report": "quorate.contrib.importers.cli.import_report",
    "quorate.cli.schedules.importing": "quorate.contrib.importers.cli.importing",
    "quorate.client": "quorate.clients.client",
    "quorate.connection": "quorate.clients.connection",
    "quorate.context": "quorate.application.context",
    "quorate.current_job": "quorate.clients.current_job",
    "quorate.delegation": "quorate.contrib.engines",
    "quorate.django": "quorate.contrib.django",
    "quorate.drill": "quorate.contrib.drill",
    "quorate.durable": "quorate.application.durable",
    "quorate.durations": "quorate.clients.durations",
    "quorate.embedding": "quorate.worker.embedding",
    "quorate.executors.container": "quorate.contrib.engines.executors.container",
    "quorate.executors.dask": "quorate.contrib.engines.executors.dask",
    "quorate.executors.delegated": "quorate.contrib.engines.executors.delegated",
    "quorate.executors.delegated_function": "quorate.contrib.engines.executors.delegated_function",
    "quorate.executors.job_threads": "quorate.clients.job_threads",
    "quorate.executors.kubernetes": "quorate.contrib.engines.executors.kubernetes",
    "quorate.executors.ray": "quorate.contrib.engines.executors.ray",
    "quorate.executors.thread_call": "quorate.application.durable.thread_call",
    "quorate.files": "quorate.clients.files",
    "quorate.foreign": "quorate.clients.foreign",
    "quorate.handle": "quorate.clients.handle",
    "quorate.integrations": "quorate.contrib.integrations",
    "quorate.large_outputs": "quorate.clients.large_outputs",
    "quorate.large_payloads": "quorate.clients.large_payloads",
    "quorate.outbox": "quorate.contrib.outbox",
    "quorate.pages": "quorate.clients.pages",
    "quorate.payloads": "quorate.clients.payloads",
    "quorate.releases": "quorate.clients.releases",
    "quorate.requests": "quorate.clients.requests",
    "quorate.resources": "quorate.clients.resources",
    "quorate.schedule_files": "quorate.contrib.importers",
    "quorate.schedule_options": "quorate.clients.schedule_options",
    "quorate.secret": "quorate.clients.secret",
    "quorate.store_names": "quorate.clients.store_names",
    "quorate.submission_watchers": "quorate.clients.submission_watchers",
    "quorate.sync": "quorate.clients.sync",
    "quorate.sync_types": "quorate.clients.sync_types",
    "quorate.tables": "quorate.contrib.tables",
    "quorate.tasks": "quorate.application.tasks",
    "quorate.texts": "quorate.clients.texts",
    "quorate.transport": "quorate.clients.transport",
    "quorate.uploads": "quorate.clients.uploads",
    "quorate.views": "quorate.clients.views",
    "quorate.waiting": "quorate.clients.waiting",
    "quorate.watchers": "quorate.application.watchers",
    "quorate.worker.leftovers": "quorate.contrib.engines.leftovers",
}
# Second names of modules. Unlike the old names in MOVED, they never appear in stored data.
SHORT_NAMES: dict[str, str] = {
    "quorate.backups": "quorate.resources.backups",
    "quorate.calendars": "quorate.resources.calendars",
    "quorate.clock": "quorate.resources.clock",
    "quorate.debug": "quorate.resources.debug",
    "quorate.members": "quorate.resources.members",
    "quorate.parsing": "quorate.wire.parsing",
    "quorate.schedule_views": "quorate.wire.schedules",
    "quorate.schedules": "quorate.resources.schedules",
}
_FORWARD = MOVED | SHORT_NAMES
_BACKWARD = {new: old for old, new in MOVED.items()}


def current_name(module: str) -> str:
    """Returns the name that a module has today. Other names are returned unchanged."""
    return _follow(module, _FORWARD)


def stored_name(module: str) -> str:
    """Returns the name that a module had before it moved. Use it wherever a module's name is stored
    or sent, so that workers of older releases find the module."""
    return _follow(module, _BACKWARD)


def _follow(name: str, table: dict[str, str]) -> str:
    prefix = name
    while prefix.startswith("quorate."):
        if prefix in table:
            prefix = name = table[prefix] + name[len(prefix) :]
        else:
            prefix = prefix.rpartition(".")[0]
    return name


class _AliasSpec(ModuleSpec):
    """The spec of an old name. It is also its own loader."""

    def __init__(self, name: str, real: ModuleSpec) -> None:
        super().__init__(name, self, origin=real.origin)  # type: ignore[arg-type]
        self.real = real
        self.submodule_search_locations = real.submodule_search_locations

    @property
    def parent(self) -> str | None:
        """`python -m` resolves the module's relative imports against this package."""
        return self.real.parent

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(self.real.name)
        self.real = module.__spec__ or self.real
        return module

    def exec_module(self, module: ModuleType) -> None:
        """The module has already run. The import system has replaced its spec; this restores it."""
        module.__spec__ = self.real

    def get_code(self, name: str) -> CodeType:
        """Returns the code that `python -m` runs."""
        code: CodeType = self.real.loader.get_code(self.real.name)  # type: ignore[union-attr]
        return code


class _AliasFinder:
    """The import hook for old names. It must precede Python's own finders, which would load a
    second copy of a moved submodule."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        current = current_name(name)
        if current == name:
            return None
        from importlib.util import find_spec

        real = find_spec(current)
        return None if real is None else _AliasSpec(name, real)


def install() -> None:
    """Makes the old names importable. The package calls this when it is imported."""
    if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _AliasFinder())
