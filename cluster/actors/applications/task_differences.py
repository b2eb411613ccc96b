"""Says whether another version of a task takes calls that this version does not take."""

from __future__ import annotations

from msgspec import Struct

from cluster.actors.applications.call_comparison import are_comparable, call_problem
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.machine.applications.tables import Version
from quorate.wire import decoders
from quorate.wire.applications import DeclaredTaskRequest

DIFFERENCES_CACHED = 4_096


class _Manifest(Struct):
    tasks: dict[str, DeclaredTaskRequest] = {}


class TaskDifferences:
    def __init__(self, data_keys: DataKeys) -> None:
        self._data_keys = data_keys
        self._known: dict[tuple[str, str, str], bool] = {}

    def takes_other_calls(self, own: Version, other: Version, task: str) -> bool:
        """Compare a task that both versions have. Raises DataKeyMissing."""
        if own.outline.tasks[task].contract == other.outline.tasks[task].contract:
            return False
        key = own.name, other.name, task
        if key not in self._known:
            if len(self._known) >= DIFFERENCES_CACHED:
                self._known.clear()
            self._known[key] = _compare(self._declared(own, task), self._declared(other, task))
        return self._known[key]

    def _declared(self, version: Version, task: str) -> DeclaredTaskRequest | None:
        keys, text = self._data_keys, version.manifest
        if keys.is_on:
            text = keys.decrypt(text, keys.owner_of(version.name))
        if not text.startswith(b"{"):  # Its key was deleted.
            return None
        return decoders.decode(text, type=_Manifest).tasks.get(task)


def _compare(own: DeclaredTaskRequest | None, other: DeclaredTaskRequest | None) -> bool:
    if own is None or other is None or not are_comparable(own, other):
        return True
    return bool(call_problem(own, other))
