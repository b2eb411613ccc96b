"""Compares the pauses and secrets that must be equal in two cells, before one of them starts jobs.

A restored cell may lack a deploy, and so not know which tasks are sharded. Each cell therefore
reports all that may matter, and what is sharded in either cell is compared.

All cells must agree on the pauses of the queue `*` and of tasks without a tenant, except
`quorate.notify`, which a restore pauses. Cells of the shard map must also agree on the pauses of
the shard key's values and of queues with sharded jobs, and on each secret that a sharded task may
use.
"""

import hmac
from collections.abc import Collection, Iterator
from contextlib import suppress

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import CannotEncrypt, Encryption
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.access.secrets import tasks_bound_to
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.stored.access.tables import Secrets
from cluster.machine.stored.queues.rows import ALL_QUEUES, NOTIFICATION_LANE
from cluster.services.jobs.shard_placement import Shards
from cluster.services.limits.shard_limits import declared_with_shards
from quorate.wire.shard_rules import SHARDED, sharded_paths

SETTINGS_PATH = "/v1/cells/pauses-and-secrets"
SHOWN_MAX = 10


class SecretDigest(Struct):
    """`digest` is empty if the cell cannot decrypt the value. `tasks` is None for all tasks."""

    digest: bytes
    tasks: tuple[str, ...] | None


class PausesAndSecrets(Struct):
    """One cell's settings without a tenant. `sharded_queues` is a part of `paused_queues`, and
    `paused_values` are values of the shard key."""

    paused_tasks: set[str] = set()
    paused_queues: set[str] = set()
    paused_values: set[str] = set()
    sharded_tasks: set[str] = set()
    sharded_queues: set[str] = set()
    secrets: dict[str, SecretDigest] = {}


def own_settings(node: NodeParts) -> Yielding[PausesAndSecrets]:
    state, found = node.raft.state, PausesAndSecrets()
    for control in [*state.tables.controls.rows()]:
        if control.paused_ms and not control.owner:
            names = found.paused_tasks if control.kind == "task" else found.paused_queues
            names.add(control.name)
        yield
    found.paused_tasks.discard(NOTIFICATION_LANE[1])  # A restore pauses it, in one cell only.
    if (row := shard_map(state)) is None:
        return found
    for limit in [*state.tables.limits.rows()]:
        if limit.paused_ms and (limit.kind, limit.name) == ("key", row.key):
            found.paused_values.add(limit.value)
        yield
    shards = Shards(node, row)
    for task, variant in declared_with_shards(node, row.key):
        if sharded_paths(variant.options, row.key):
            found.sharded_tasks.add(task)
            queues = (q for q in found.paused_queues if shards.placement_of(task, q) == SHARDED)
            found.sharded_queues.update(queues)
        yield
    found.secrets = yield from _secret_digests(node)
    return found


def _secret_digests(node: NodeParts) -> Yielding[dict[str, SecretDigest]]:
    """The digests have a key that only nodes know, so nobody else can test a guess against them."""
    state, encryption = node.raft.state, Encryption.of(node.settings)
    activation = views.access_activation(state)
    assert activation is not None, "cells require API keys"
    digests = {}
    for row in [*state.tables[Secrets].rows()]:
        if not prefix_owner(row.name):
            digest = b""
            with suppress(CannotEncrypt):
                value = encryption.open(row.box, f"secret {row.name}")
                digest = hmac.digest(activation.node_secret, b"secret " + value, "sha256")
            digests[row.name] = SecretDigest(digest, tasks_bound_to(state, row.name))
        yield
    return digests


def difference(own: PausesAndSecrets, other: PausesAndSecrets, cell: str, shard_key: str) -> str:
    """Says how this cell differs from the cell `cell`, or returns "". `shard_key` is empty if the
    shard map does not concern the two cells."""
    items = [*_pauses(own, other, cell, shard_key)]
    if shard_key:
        items += _secrets(own, other, cell)
    more = f", and {len(items) - SHOWN_MAX:,} more differences" if len(items) > SHOWN_MAX else ""
    return "; ".join(items[:SHOWN_MAX]) + more


def _pauses(
    own: PausesAndSecrets, other: PausesAndSecrets, cell: str, shard_key: str
) -> Iterator[str]:
    queues = {ALL_QUEUES, *(own.sharded_queues | other.sharded_queues if shard_key else ())}
    kinds = [
        ("task", own.paused_tasks, other.paused_tasks),
        ("queue", own.paused_queues & queues, other.paused_queues & queues),
    ]
    if shard_key:
        kinds.append((shard_key, own.paused_values, other.paused_values))
    for kind, here, there in kinds:
        for name in sorted(here ^ there):
            yield f"the {kind} {name} is {'paused' if name in there else 'not paused'} in {cell}"


def _secrets(own: PausesAndSecrets, other: PausesAndSecrets, cell: str) -> Iterator[str]:
    tasks = own.sharded_tasks | other.sharded_tasks
    for name in sorted({*own.secrets, *other.secrets}):
        here, there = own.secrets.get(name), other.secrets.get(name)
        if _by_task(here, tasks) == _by_task(there, tasks):
            continue
        if here is None or there is None:
            yield f"the secret {name} {'exists' if there else 'does not exist'} in {cell}"
        else:
            yield f"the secret {name} has another value or other tasks in {cell}"


def _by_task(secret: SecretDigest | None, tasks: Collection[str]) -> dict[str, bytes]:
    """Returns what each of these tasks gets."""
    if secret is None:
        return {}
    return {task: secret.digest for task in tasks if secret.tasks is None or task in secret.tasks}
