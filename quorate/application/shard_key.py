"""What `Scheduler(shard_by=...)` means for the application's tasks and its client."""

from typing import Any

from ..clients.sharded import ShardedClient
from ..errors import TaskDefinitionError
from ..wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..wire.parsing.name_validation import is_label
from ..wire.shard_rules import IN_HOME, SHARDED
from ..wire.shards import TaskPlacementView
from .arguments.argument_keys import Argument, payload_paths
lazy from .app import Scheduler
lazy from .tasks import Task


def check_shard_by(shard_by: object) -> None:
    is_valid = isinstance(shard_by, str) and 0 < len(shard_by) <= LABEL_CHARACTERS_MAX
    if not (is_valid and is_label(str(shard_by))):
        raise ValueError(
            f'shard_by takes the name of a limit key, as in "customer", not {shard_by!r}'
        )


def check_shard_key(task: Task[Any], key: str) -> None:
    """Nodes must be able to read the value from any caller's payload."""
    keys = task.options.get("keys") or {}
    if key in keys and not isinstance(keys[key], Argument):
        raise TaskDefinitionError(
            f"task {task.name}: {key} is the application's shard key, so it must name an argument: "
            f"write keys={{{key!r}: Argument(...)}}"
        )


def sharded_client(app: Scheduler, key: str, options: dict[str, Any]) -> ShardedClient:
    placements: dict[str, TaskPlacementView] = {}

    def declared(name: str) -> TaskPlacementView | None:
        if name not in placements and name in app.tasks:
            placements[name] = placement_of(app.tasks[name], key)
        return placements.get(name)

    return ShardedClient(options.pop("nodes"), key, declared, options)


def placement_of(task: Task[Any], key: str) -> TaskPlacementView:
    argument = (task.options.get("keys") or {}).get(key)
    if argument is None:
        return TaskPlacementView(IN_HOME)
    return TaskPlacementView(SHARDED, payload_paths(task, argument))
