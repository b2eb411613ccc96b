"""Finds the durable functions that their unique key would no longer find after a change of shards.

A message for such a function would start a second one in the key's new cell, so neither a new shard
map nor a deploy may cause that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from cluster.actors.services_for_api import Services
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.views import JobView
from quorate.wire.parsing.encoded_attributes import CACHE_KEY_SUFFIX, given_key


def count_stranded(
    services: Services, is_stranded: Callable[[JobView, str], bool]
) -> Yielding[Counter[str]]:
    """Counts by task. `is_stranded` gets each job that has a unique key and saved steps or a
    mailbox, together with that key."""
    state = services.raft.state
    tables = state.tables
    counts = Counter[str]()
    for job_id in {*tables.functions.by_job, *tables.mailboxes.by_job}:
        yield
        view = views.job(state, job_id) if job_id in tables.jobs else None
        if view is None or not view.unique_key or view.unique_key.endswith(CACHE_KEY_SUFFIX):
            continue
        if is_stranded(view, given_key(view.spec.queue, view.unique_key)):
            counts[view.spec.name] += 1
    return counts


def stranded_text(task: str, count: int) -> str:
    return (
        f"The task {task} has unfinished jobs with a unique key and with saved steps or a mailbox "
        f"({count:,}). Messages and repeated submissions with those keys would go to another cell "
        "or be refused, so this cannot be accepted. Let these jobs end first"
    )
