"""Refuses the changes, copies and durable steps that would take a stored job out of its shard.

A stored job finishes in its cell, together with the jobs that it calls. So these checks compare
values, and look at the cell only where a job is created or becomes sharded.
"""

from collections.abc import Iterable

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine import views
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.jobs.rows import JobKey, JobSpec
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.base.decoding import BodyDecoder
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import job_id_of
from cluster.services.jobs.declared_task_defaults import declared_options_of, with_defaults
from cluster.services.jobs.shard_placement import Shards
from quorate.wire import durable as wire
from quorate.wire import shard_rules as rules
from quorate.wire.jobs import JobRequest
from quorate.wire.key_paths import key_in
from quorate.wire.moves import CallMove, LinkingMove, WaitMove
from quorate.wire.shard_rules import IN_HOME, SHARDED, SPANS_SHARDS, Shard
from quorate.wire.shards import BUCKETS

_decode_call = BodyDecoder(wire.CallRequest, optional=False).decode


def require_same_shard(
    node: NodeParts,
    old: JobView,
    queue: str | None,
    keys: Iterable[JobKey],
    *,
    is_copy: bool = False,
) -> None:
    """Raises ProblemError unless a job, or its copy, may have this queue and these keys."""
    if (shards := Shards.of(node)) is None:
        return
    task = old.spec.name
    values = {each.name: each.value for each in keys}
    before = shards.placement_of(task, old.spec.queue)
    after = shards.placement_of(task, queue or old.spec.queue)
    value = values.get(shards.key, "")
    if SHARDED in (before, after) and value != shards.value_in(old.keys):
        _refuse(rules.changed_value_fault(task, shards.key))
    is_placed_anew = is_copy or after != before
    if not is_placed_anew and values.keys() <= {each.name for each in old.keys}:
        return
    job = JobRequest(name=task, queue=queue or old.spec.queue, keys=values, locks=[*old.locks])
    shard = shards.of_request(job)
    _refuse(shards.fault_of(job, shard))
    cell = shards.cell_of(shard)
    if is_placed_anew and cell not in ("", shards.own_cell):
        raise ProblemError(
            "spans_cells",
            f"Job {old.id} is stored in the cell {shards.own_cell}, but such a job now belongs to "
            f"the cell {cell}. Submit a new job.",
        )


def check_move(node: NodeParts, job_id: int, move: LinkingMove) -> str:
    """Raises ProblemError if a durable function's call, wait or restart would cross a shard. If its
    application has a shard key and the cluster has no map, returns a warning instead."""
    job = node.raft.state.tables.jobs.find(job_id)
    if job is None or (isinstance(move, WaitMove) and not move.events):
        return ""
    if (shards := Shards.of(node)) is not None:
        _refuse(_move_fault(node, shards, job_id, move))
        return ""
    spec = job.spec_row.spec
    tenant, options = declared_options_of(node, spec.name, spec.queue)
    if tenant or options is None or options.shard_by is None:
        return ""
    supposed = Shards(node, ShardMap(0, options.shard_by, (HOME,), bytes(BUCKETS)))
    fault = _move_fault(node, supposed, job_id, move)
    return fault and rules.as_warning(fault)


def _move_fault(node: NodeParts, shards: Shards, job_id: int, move: LinkingMove) -> str:
    job = node.raft.state.tables.jobs.get(job_id)
    if job is None or node.data_keys.owner_of(job.spec_row.spec.queue) != NO_TENANT:
        return ""
    spec = job.spec_row.spec
    if (shard := _shard_of_function(node, shards, job_id, spec)) is None:
        return ""
    if isinstance(move, WaitMove):
        return rules.event_fault(spec.name, shards.key) if shard.placement == SHARDED else ""
    text = b"" if move.value is UNSET else bytes(move.value)
    if isinstance(move, CallMove):
        return _call_fault(node, shards, spec.name, shard, _decode_call(text, None))
    if shard.placement != SHARDED:
        return ""
    paths = shards.of_task(spec.name, spec.queue).paths
    old_value = key_in(decrypt_payload(node, bytes(job.payload)), paths)
    is_same = key_in(text, paths) in (None, shard.value, old_value)
    return "" if is_same else rules.changed_value_fault(spec.name, shards.key)


def _call_fault(
    node: NodeParts, shards: Shards, task: str, shard: Shard, request: wire.CallRequest
) -> str:
    for link, other in (("call", request.job), ("undo", request.undo)):
        if other is None:
            continue
        complete = with_defaults(node, other)
        if fault := rules.link_fault(task, shard, link, complete, shards.key, shards.of_request):
            return fault
    for text in request.job.depends_on or ():
        view = views.job(node.raft.state, job_id_of(text) or 0)
        if view is not None and shards.placement_of(view.spec.name, view.spec.queue) == SHARDED:
            return rules.dependency_fault(shards.key)
    return ""


def _shard_of_function(node: NodeParts, shards: Shards, job_id: int, spec: JobSpec) -> Shard | None:
    """Returns None for a function that was stored before the map, or before its task gained or
    lost the key. It finishes under the rules with which it began."""
    if job_id < shards.map.first_job_id:
        return None
    keys = node.raft.state.tables.job_keys.of(job_id)
    shard = shards.of_stored(spec, keys)
    has_gained_key = shard.placement == SHARDED and not shard.value
    has_lost_key = shard.placement == IN_HOME and shards.value_in(keys)
    return None if has_gained_key or has_lost_key else shard


def _refuse(fault: str) -> None:
    if fault:
        raise ProblemError(SPANS_SHARDS, fault)
