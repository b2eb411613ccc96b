"""Scopes unique keys by task: the same key for two tasks counts as two keys.

The state has one table of keys, so from feature level 6 on, the task name is stored with the
key. A key that an older release stored has no name, and still applies to the task of its job.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import force_setattr

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.errors import require_level
from cluster.api.jobs.lookup_and_listing import finished_view
from cluster.machine import views
from cluster.machine.commands import IN_ORDER_POLICIES, JobGroup
from cluster.machine.feature_level_support import LEVEL_6, LEVEL_10, LEVEL_12
from cluster.machine.jobs.storage.submit_commands import (
    ON_CONFLICT_CACHE,
    ON_CONFLICT_REPLACE,
    ON_CONFLICT_RETURN,
)
from quorate.wire.parsing.encoded_attributes import (
    CACHE_KEY_SUFFIX,
    queue_scoped_key,
    stored_key,
    unique_key_of,
)


async def scope_keys_to_tasks(services: Services, groups: list[JobGroup]) -> None:
    """Rewrites the groups' unique keys in place to their stored form, with the task name."""
    level = services.raft.feature_level
    if level < LEVEL_12 and any(group.on_conflict == ON_CONFLICT_CACHE for group in groups):
        require_level(level, LEVEL_12, "the result cache needs")
    if level < LEVEL_6:
        return
    for group in groups:
        if group.on_conflict in IN_ORDER_POLICIES:
            require_level(level, LEVEL_10, "ordering jobs by their unique key needs")
        keys = group.unique_keys
        if keys and group.on_conflict == ON_CONFLICT_CACHE:
            await _use_cache(services, group, keys)
            continue
        for position, key in enumerate(keys or ()):
            assert keys is not None
            if key and not await _is_legacy_key_held(services, key, group.spec.name):
                keys[position] = stored_key(key, group.spec.name)


async def _use_cache(services: Services, group: JobGroup, keys: list[str]) -> None:
    """Turns a group's keys into cache keys. If the history has lost a cached result, the group
    replaces finished jobs instead of returning them."""
    queue, state, mode = group.spec.queue, services.raft.state, ON_CONFLICT_RETURN
    envelopes, slicer = services.data_keys.cipher_for_sealing(queue), TimeSlicer(services.clock)
    for position, key in enumerate(keys):
        await slicer.step()
        client_key = unique_key_of(queue, key)
        # A plain hash of the arguments would let a reader of the log test guesses.
        hashed_key = client_key if envelopes is None else f"cache:{envelopes.digest(client_key)}"
        keys[position] = (
            stored_key(key.removesuffix(client_key) + hashed_key, group.spec.name)
            + CACHE_KEY_SUFFIX
        )
        holder = views.key_holder(state, keys[position])
        if holder and mode == ON_CONFLICT_RETURN and views.job(state, holder) is None:
            await services.raft.between_entries()
            if await services.history.lookup(holder) is None:
                mode = ON_CONFLICT_REPLACE
    force_setattr(group, "on_conflict", mode)


async def _is_legacy_key_held(services: Services, key: str, name: str) -> bool:
    """Returns whether a job of this task holds the key in the old form, without a task name."""
    holder = views.key_holder(services.raft.state, key)
    if not holder:
        return False
    live = views.job(services.raft.state, holder)
    if live is not None:
        return live.spec.name == name
    ended = await services.history.lookup(holder)
    # An unknown holder may belong to the same task. Assume so, to avoid running a job twice.
    return ended is None or finished_view(ended).spec.name == name


def unique_key_holders(
    services: Services, key: str, name: str, in_queue: str = ""
) -> Iterator[int]:
    """Yields the ids of the jobs that hold this task's unique key. For an API key that is limited
    to some queues, each queue can have its own holder. With `in_queue`, holders are found whether
    or not the submitter's key was limited, and the caller must drop the jobs of other queues."""
    state = services.raft.state
    queues = ["", in_queue] if in_queue else [""]
    if PRINCIPAL.get().queues and not in_queue:
        queues = [*filter(PRINCIPAL.get().sees, state.tables.queues)]
    for queue in queues:
        scoped_key = queue_scoped_key(queue, key) if queue else key
        for stored in (stored_key(scoped_key, name), scoped_key):
            if holder := views.key_holder(state, stored):
                yield holder
