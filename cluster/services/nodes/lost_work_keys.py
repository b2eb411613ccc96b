"""Gives lost work in a shared queue the form of its key that its tenant has in this cluster.

The order of arrival decides which tenant has the usual form: see `keys_in_shared_queues`. That
order may differ after a failover, so a lost key may now lead to another tenant's work.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.jobs.create_cancel_expire import extra_of
from cluster.machine.reducers.workflows.unique_keys import holder
from cluster.machine.stored.imports.commands import Item, StoredJob, StoredWorkflow
from cluster.machine.stored.jobs.dead_letter_rows import encode_dead_letters
from cluster.services.access.key_namespaces import key_as_given
from cluster.services.jobs.keys_in_shared_queues import (
    in_turn,
    sender_in_shared_queue,
    sender_of_job,
    sender_of_workflow,
)
from quorate.wire.parsing.encoded_attributes import (
    given_key,
    is_cache_key,
    private_key,
    queue_scoped_key,
    stored_key,
    without_private_scope,
)


class _Key(NamedTuple):
    tenant: str
    given: str
    lost_form: str
    private_form: str
    usual_forms: tuple[str, ...]
    is_of_workflow: bool = False


@asynccontextmanager
async def separated_items(node: NodeParts, items: list[Item]) -> AsyncIterator[set[int]]:
    """Rewrite the items' keys in place. Import them in the block. Yield the ids of the jobs whose
    key has a holder that the history has dropped, and so an unknown tenant."""
    keyed = [(item, key) for item in items if (key := _key_of(node, item))]
    keys, undecided = dict.fromkeys(key for _, key in keyed), set[int]()
    async with in_turn(node, (key.given for key in keys)):
        forms = {key: await _current_form(node, key) for key in keys}
        for item, key in keyed:
            form = forms[key] or key.private_form
            if isinstance(item, StoredWorkflow):
                item.row.key = form
            elif isinstance(item, StoredJob):
                letter = item.letter()
                extra_of(letter.job).unique_key = form
                item.columns = encode_dead_letters([letter])
                if forms[key] is None:
                    undecided.add(item.origin.id)
        yield undecided


def _key_of(node: NodeParts, item: Item) -> _Key | None:
    if isinstance(item, StoredWorkflow) and item.row.plans and (lost := item.row.key):
        if tenant := sender_in_shared_queue(node, item.row.plans[0].spec):
            usual = without_private_scope("", tenant, lost)
            own = private_key("", tenant, usual)
            return _Key(tenant, key_as_given(usual), lost, own, (usual,), is_of_workflow=True)
    elif isinstance(item, StoredJob):
        job = item.letter().job
        spec, lost = job.spec_row.spec, job.extra.unique_key if job.extra else ""
        if lost and not is_cache_key(lost) and (tenant := sender_in_shared_queue(node, spec)):
            wide = stored_key(given := given_key(spec.queue, lost), spec.name)
            own = private_key(spec.queue, tenant, wide)
            return _Key(tenant, given, lost, own, (wide, queue_scoped_key(spec.queue, wide)))
    return None


async def _current_form(node: NodeParts, key: _Key) -> str | None:
    state, holder_of = node.raft.state, holder if key.is_of_workflow else views.key_holder
    if holder_of(state, key.private_form):
        return key.private_form
    senders = set[str | None]()
    for form in key.usual_forms:
        if holder_id := holder_of(state, form):
            if key.is_of_workflow:
                sender = await sender_of_workflow(node, form)
            else:
                sender = await sender_of_job(node, holder_id)
            if sender == key.tenant:
                return form
            senders.add(sender)
    if None in senders:
        return None
    return key.private_form if any(senders) else key.lost_form
