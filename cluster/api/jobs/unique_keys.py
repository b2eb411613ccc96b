"""A unique key belongs to its task: the same key under two names is two keys.

The state has one table of keys, so from level SHARING on the name is stored with the key. What an
older release stored has none, and goes on to answer for the task of its job.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.actors.services import Services
from cluster.api.access.principals import WHO
from cluster.api.access.queues import keys_apart
from cluster.api.errors import require_level
from cluster.api.jobs.key_texts import stored_key
from cluster.api.jobs.lookup import finished_view
from cluster.machine import views
from cluster.machine.commands import FOLLOWING, JobGroup
from cluster.machine.levels import RELAYS, SHARING


async def give_to_tasks(services: Services, groups: list[JobGroup]) -> None:
    """Writes unique keys as they are stored."""
    level = services.raft.feature_level
    if level < SHARING:
        return
    for group in groups:
        if group.on_conflict in FOLLOWING:
            require_level(level, RELAYS, "jobs of one key that wait for each other need")
        keys = group.unique_keys
        for place, key in enumerate(keys or ()):
            assert keys is not None
            if key and not await _is_held_for(services, key, group.spec.name):
                keys[place] = stored_key(key, group.spec.name)


async def _is_held_for(services: Services, key: str, name: str) -> bool:
    """Whether the key stands alone in the table, for a job of this task."""
    holder = views.key_holder(services.raft.state, key)
    if not holder:
        return False
    live = views.job(services.raft.state, holder)
    if live is not None:
        return live.spec.name == name
    ended = await services.history.lookup(holder)
    # What this node does not know may be the same task: nothing shall be done twice.
    return ended is None or finished_view(ended).spec.name == name


def holders(services: Services, key: str, name: str, in_queue: str = "") -> Iterator[int]:
    """The jobs of this task that have a key: one, or for who knows some queues only, one in each of
    them. With `in_queue`, it does not matter whether the submitter's API key was limited to queues,
    and the caller has to drop the jobs of other queues."""
    state = services.raft.state
    queues = ["", in_queue] if in_queue else [""]
    if WHO.get().queues and not in_queue:
        queues = [*filter(WHO.get().sees, state.tables.queues)]
    for queue in queues:
        given = keys_apart(queue, key) if queue else key
        for stored in (stored_key(given, name), given):
            if holder := views.key_holder(state, stored):
                yield holder
