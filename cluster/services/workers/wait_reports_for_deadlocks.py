"""Records what a running job waits for, and rejects a wait that would never end."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from cluster.actors.node_parts import NodeParts
from cluster.actors.workers.deadlock_detector import (
    DeadlockSearch,
    PermitRequest,
    StepJobs,
    WaitTarget,
)
from cluster.actors.workers.live_progress_and_logs import AwaitedJobOrLock
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.locks.commands import ReleaseLock
from cluster.policy.dispatch import ExhaustedResource
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id
from cluster.services.jobs.lookup_and_listing import require_visible
from cluster.services.workers.polling import identify_report, require_current_attempt
from cluster.services.workflows.management import find_workflow
from quorate.wire.workers import WaitsRequest

FIX_ADVICE = (
    "A job keeps its limits, resources and process slot until it ends, even while it "
    "waits. Give the awaited job separate ones, such as its own queue, or use steps of a "
    "workflow"
)
RESOURCE_TEXTS = {
    "queue": "a place in queue {}",
    "task": "a place for task {}",
    "key": "a place for {}",
    "tenant": "a place of tenant {}",
    "breaker": "the circuit breaker of {} to close",
    "resource": "{} of a worker",
    "slot": "a slot of a worker",
}


async def report_wait(node: NodeParts, waiter: int, body: WaitsRequest) -> None:
    """Records what the running job `waiter` waits for. Raises ProblemError for a deadlock."""
    worker_id, attempt = identify_report(node, waiter, body)
    is_running = node.registry.runs(worker_id, waiter, attempt)
    require_current_attempt(node, waiter, [] if is_running else [waiter])
    if body.lock is not None:
        await _record_wait(node, waiter, with_tenant(body.lock), body)
    if body.job_id is not None:
        job_id = parse_job_id(body.job_id)
        await require_visible(node, job_id)
        await _record_wait(node, waiter, job_id, body)
    if body.workflow_id is not None:
        await _record_wait(node, waiter, find_workflow(node, body.workflow_id).id, body)


async def _record_wait(
    node: NodeParts, waiter: int, awaited: AwaitedJobOrLock, body: WaitsRequest
) -> None:
    live, state = node.live, node.raft.state
    keeps_slot = not body.has_lent_slot if isinstance(awaited, str) else body.keeps_slot
    live.set_awaited(waiter, awaited, body.lock_owners, is_over=body.is_over, keeps_slot=keeps_slot)
    if body.is_over:
        return
    cycle = DeadlockSearch(state, node.registry, live).find_cycle(waiter, awaited)
    if not cycle or await _resolve_by_release(node, cycle):
        return
    waiting_count = len(live.awaited)
    live.set_awaited(waiter, awaited, is_over=True)
    slot_positions = [position for position, target in enumerate(cycle) if type(target) is tuple]
    if any(not isinstance(cycle[position + 1], ExhaustedResource) for position in slot_positions):
        raise ProblemError(
            "too_many_waiting",
            f"job {awaited} cannot get a slot: {waiting_count} jobs hold all slots while they "
            "wait for other jobs. Use steps of a workflow or `depends_on`, which wait "
            "without a slot, or add workers",
        )
    text = "; ".join(
        _describe_cycle(state, [target for target in cycle if type(target) is not tuple])
    )
    if any(isinstance(target, ExhaustedResource) for target in cycle):
        text += f". {FIX_ADVICE}"
    raise ProblemError("lock_circle", f"job {waiter} would wait for ever: {text}")


async def _resolve_by_release(node: NodeParts, cycle: Sequence[WaitTarget]) -> bool:
    """Releases a lock in the cycle whose holder has ended. Returns whether there was one."""
    table = node.raft.state.tables.shared_locks
    names = (each.lock if isinstance(each, PermitRequest) else each for each in cycle)
    row = next(filter(None, (table.lingering(n) for n in names if isinstance(n, str))), None)
    if row is None:
        return False
    if cycle[:-1] != [row.name]:  # The state machine sees a wait for that lock itself.
        await node.proposer.propose(ReleaseLock(row.name, row.owner))
    return True


def _describe_cycle(state: State, cycle: Sequence[WaitTarget]) -> Iterator[str]:
    for source, target in pairwise(cycle):
        if isinstance(source, (str, PermitRequest)):
            yield (
                f"job {target} has lock "
                f"{without_tenant(source if isinstance(source, str) else source.lock)}"
            )
            continue
        if isinstance(source, ExhaustedResource):
            yield f"job {target} has {'one' if len(source.jobs) > 1 else 'it'}"
            continue
        if isinstance(target, StepJobs):
            continue
        if isinstance(source, StepJobs):
            yield f"job {target} is a step of workflow {cycle[0]}"
            continue
        row = wait_reasons.live_row(state, source) if isinstance(source, int) else None
        has_started = row is not None and (
            row.state == lifecycle.RUNNING
            or state.tables.functions.is_suspended(row.id, row.attempt)
        )
        if isinstance(target, ExhaustedResource):
            yield f"job {source} needs {_describe_resource(target)}"
        elif isinstance(target, PermitRequest):
            yield f"job {source} needs {target.number} places of lock {without_tenant(target.lock)}"
        elif isinstance(target, str):
            yield (
                f"job {source} {'waits for' if has_started else 'needs'} lock "
                f"{without_tenant(target)}"
            )
        elif has_started:
            yield f"job {source} waits for job {target}"
        else:
            yield f"job {source} starts after job {target}"


def _describe_resource(resource: ExhaustedResource) -> str:
    return RESOURCE_TEXTS.get(resource.kind, f"a place for {resource.kind} {{}}").format(
        without_tenant(resource.name)
    )
