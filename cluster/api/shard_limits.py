"""Refuses the limits that would look like one limit, and would apply in each shard separately."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import request_api_key
from cluster.api.endpoint_framework import ApiRequest
from cluster.api.errors import ProblemError
from cluster.api.jobs.declared_task_defaults import DEFAULT_QUEUE, DeclaredVariant, stored_variants
from cluster.api.jobs.shard_placement import Shards
from cluster.machine.limits.table import LimitSubject
from cluster.machine.task_declarations import declarations, row_name
from quorate.wire.cluster import CELL_HEADER
from quorate.wire.limits import UNLIMITED
from quorate.wire.shard_rules import SHARDED, SPANS_SHARDS, sharded_paths


def declared_with_shards(services: Services, key: str) -> Iterator[tuple[str, DeclaredVariant]]:
    """Yields the tasks without a tenant whose applications are sharded by this key."""
    prefix = row_name("", "")
    for name in [*declarations(services.raft.state).by_name]:
        if not name.startswith(prefix):
            continue
        task = name.removeprefix(prefix)
        for variant in stored_variants(services, "", task):
            if variant.options.shard_by == key:
                yield task, variant


def sharded_subjects(services: Services, key: str) -> set[LimitSubject]:
    """Returns the sharded tasks and their queues."""
    subjects = set[LimitSubject]()
    for task, variant in declared_with_shards(services, key):
        if sharded_paths(variant.options, key):
            subjects.add(LimitSubject("task", task))
            subjects.add(LimitSubject("queue", variant.options.queue or DEFAULT_QUEUE))
    return subjects


def has_sharded_jobs(services: Services, queue: str) -> bool:
    """Returns whether the jobs of some task are sharded in this queue."""
    if (shards := Shards.of(services)) is None:
        return False
    tasks = (task for task, _ in declared_with_shards(services, shards.key))
    return any(shards.placement_of(task, queue) == SHARDED for task in tasks)


def require_explicit_cell(call: ApiRequest[Any, Any], subject: LimitSubject) -> None:
    """Raises ProblemError if a request limits a sharded task or its queue, and names no cell."""
    headers = call.request.headers
    if not any(each and each != UNLIMITED for each in (call.body.concurrency, call.body.rate)):
        return
    if "@" in request_api_key(headers) or CELL_HEADER in headers:
        return
    shards = Shards.of(call.services)
    if shards is not None and subject in sharded_subjects(call.services, shards.key):
        raise ProblemError(
            SPANS_SHARDS,
            f"The jobs of the {subject.kind} {subject.name} are sharded by {shards.key}, so each "
            "cell would apply this limit by itself. Nothing was changed. Limit the key "
            f"{shards.key} instead, or choose `--cell NAME` or `--cell all` with that cell's share "
            "of the limit. In Python, use `client.in_cell(NAME)`.",
        )
