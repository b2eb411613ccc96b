"""Refuses the waits and calls that would cross a shard, for a task that runs without any node."""

from typing import Any

from msgspec import Raw

from ..application.durable.child_calls import PreparedCall, run_in_process
from ..application.durable.step_result_encoding import StepRefused
from ..application.shard_key import placement_of
from ..wire import shard_rules as rules
from ..wire.jobs import JobRequest
from ..wire.moves import WaitMove
from ..wire.shard_rules import SHARDED, Shard
lazy from ..application.tasks import Task
lazy from .stub_context import ContextStub


def check_shards(task: Task[Any], payload: bytes, stub: ContextStub) -> None:
    """Makes the context's store refuse what a node would refuse for the job with this payload."""
    if (key := task.app._shard_by) is None:
        return

    def shard_of(job: Any) -> Shard:
        other = task.app.tasks.get(job.name)
        return rules.declared_shard(job, key, None if other is None else placement_of(other, key))

    def fault_of_wait(move: WaitMove) -> str:
        is_refused = move.events and placement_of(task, key).placement == SHARDED
        return rules.event_fault(task.name, key) if is_refused else ""

    async def run_call(call: PreparedCall) -> Any:
        own = shard_of(JobRequest(name=task.name, payload=Raw(payload)))
        if own.placement == SHARDED and not own.value:  # It is a default, so trust the call.
            own = Shard(SHARDED, shard_of(call.request).value)
        if fault := rules.link_fault(task.name, own, "call", call.request, key, shard_of):
            raise StepRefused(f"the cluster refused the call: {fault}")
        return await run_in_process(call)

    stub.store.shard_fault = fault_of_wait
    stub.store.run_call = run_call
