"""Refuses the waits and calls that would cross a shard, for a task that runs without any node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import Raw

from ..application.durable.child_calls import PreparedCall, _run_in_process
from ..application.durable.step_result_encoding import StepRefused
from ..application.shard_key import placement_of
from ..wire import shard_rules as rules
from ..wire.jobs import JobRequest
from ..wire.shard_rules import SHARDED, Shard

if TYPE_CHECKING:
    from ..application.durable.step_store_interface import DurableRequest
    from ..application.tasks import Task
    from .memory_step_store import MemoryStepStore


def check_shards(task: Task[Any], payload: bytes, key: str, store: MemoryStepStore) -> None:
    """Makes the store refuse what a node would refuse for the job with this payload."""

    def shard_of(job: Any) -> Shard:
        other = task.app.tasks.get(job.name)
        return rules.declared_shard(job, key, None if other is None else placement_of(other, key))

    own = shard_of(JobRequest(name=task.name, payload=Raw(payload)))

    def fault_of_wait(move: DurableRequest) -> str:
        return rules.event_fault(task.name, key) if own.placement == SHARDED and move.events else ""

    async def run_call(call: PreparedCall) -> Any:
        for link, other in (("call", call.request), ("undo", call.undo)):
            if other is None:
                continue
            if fault := rules.link_fault(task.name, own, link, other, key, shard_of):
                raise StepRefused(f"the cluster refused the call: {fault}")
        return await _run_in_process(call)

    store.shard_fault = fault_of_wait
    store.run_call = store.run_call or run_call
