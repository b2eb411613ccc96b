"""Reads and moves the key limits of a manifest.

A key limit applies to all tasks of the application, whichever task's options list it. The SDK lists
them in the options of the first task by name, and that of 0.7.0 in those of every task.
"""

from collections.abc import Iterable, Sequence

from msgspec import Raw, json
from msgspec.structs import replace

from quorate.wire import decoders
from quorate.wire.applications import DeclaredTaskRequest, ManifestRequest
from quorate.wire.limits import DeclaredLimit
from quorate.wire.parsing.job_fields import TaskOptions

KeyLimits = dict[tuple[str, str], DeclaredLimit]  # by key and value


def _limits_of(task: DeclaredTaskRequest) -> list[DeclaredLimit]:
    if b'"limits"' not in bytes(task.options):
        return []
    text = json.decode(task.options, type=dict[str, Raw]).get("limits", b"null")
    limits: list[DeclaredLimit] | None = decoders.decode(text, type=list[DeclaredLimit] | None)
    return limits or []


def key_limits_of(manifest: ManifestRequest) -> KeyLimits:
    found: KeyLimits = {}
    for task in manifest.tasks.values():
        for limit in _limits_of(task):
            if limit.key is not None:
                found.setdefault((limit.key, limit.value or ""), limit)
    return found


def with_key_limits(
    task: DeclaredTaskRequest, key_limits: Iterable[DeclaredLimit]
) -> DeclaredTaskRequest:
    """Returns the task with its own limit, and with these key limits instead of its former ones."""
    before = _limits_of(task)
    limits = [*(each for each in before if each.key is None), *key_limits]
    if limits == before:
        return task
    fields = json.decode(task.options, type=dict[str, Raw])
    fields.pop("limits", None)
    if limits:
        fields["limits"] = Raw(json.encode(limits))
    # A version's id depends on the order of the fields, so use that of the SDK.
    ordered = {name: fields[name] for name in TaskOptions.__struct_fields__ if name in fields}
    return replace(task, options=Raw(json.encode(ordered | fields)))


def add_key_limits(united: ManifestRequest, pools: Sequence[ManifestRequest]) -> None:
    """Gives the united manifest of split pools each of their key limits once."""
    added = set[tuple[str, str]]()
    for pool in pools:
        new = {key: limit for key, limit in key_limits_of(pool).items() if key not in added}
        added.update(new)
        if new:
            task = united.tasks[first := min(pool.tasks)]
            earlier = (each for each in _limits_of(task) if each.key is not None)
            united.tasks[first] = with_key_limits(task, (*earlier, *new.values()))
