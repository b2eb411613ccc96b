"""Refuses the limits that would look like one limit, and would apply in each shard separately."""

from collections.abc import Iterator

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tasks.tables import row_name
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    DeclaredVariant,
    stored_variants,
)
from cluster.services.jobs.shard_placement import Shards
from quorate.wire.limits import UNLIMITED
from quorate.wire.queues import QueueChange
from quorate.wire.shard_rules import SHARDED, SPANS_SHARDS, sharded_paths
from quorate.wire.tasks import NameChange


def declared_with_shards(node: NodeParts, key: str) -> Iterator[tuple[str, DeclaredVariant]]:
    """Yields the tasks without a tenant whose applications are sharded by this key."""
    prefix = row_name("", "")
    for name in [*declarations(node.raft.state).by_name]:
        if not name.startswith(prefix):
            continue
        task = name.removeprefix(prefix)
        for variant in stored_variants(node, "", task):
            if variant.options.shard_by == key:
                yield task, variant


def sharded_subjects(node: NodeParts, key: str) -> set[LimitSubject]:
    """Returns the sharded tasks and their queues."""
    subjects = set[LimitSubject]()
    for task, variant in declared_with_shards(node, key):
        if sharded_paths(variant.options, key):
            subjects.add(LimitSubject("task", task))
            subjects.add(LimitSubject("queue", variant.options.queue or DEFAULT_QUEUE))
    return subjects


def has_sharded_jobs(node: NodeParts, queue: str) -> bool:
    """Returns whether the jobs of some task are sharded in this queue."""
    if (shards := Shards.of(node)) is None:
        return False
    tasks = (task for task, _ in declared_with_shards(node, shards.key))
    return any(shards.placement_of(task, queue) == SHARDED for task in tasks)


def require_explicit_cell(
    node: NodeParts, subject: LimitSubject, change: QueueChange | NameChange, *, has_cell: bool
) -> None:
    """Raises ProblemError if a request limits a sharded task or its queue, and names no cell."""
    if not any(each and each != UNLIMITED for each in (change.concurrency, change.rate)):
        return
    if has_cell:
        return
    shards = Shards.of(node)
    if shards is not None and subject in sharded_subjects(node, shards.key):
        raise ProblemError(
            SPANS_SHARDS,
            f"The jobs of the {subject.kind} {subject.name} are sharded by {shards.key}, so each "
            "cell would apply this limit by itself. Nothing was changed. Limit the key "
            f"{shards.key} instead, or choose `--cell NAME` or `--cell all` with that cell's share "
            "of the limit. In Python, use `client.in_cell(NAME)`.",
        )
