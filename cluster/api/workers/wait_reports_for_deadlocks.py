"""PUT /v1/jobs/{job_id}/waits: records what a running job waits for, and rejects a wait that would
deadlock."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from cluster.actors.services_for_api import Services
from cluster.actors.workers.deadlock_detector import (
    DeadlockSearch,
    PermitRequest,
    StepJobs,
    WaitTarget,
)
from cluster.actors.workers.live_progress_and_logs import AwaitedJobOrLock
from cluster.api.access.role_permissions import REPORT
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.lookup_and_listing import parse_job_id, require_visible
from cluster.api.workers.polling import identify_report, require_current_attempt
from cluster.api.workflows.workflow_routes import find_workflow
from cluster.machine.jobs import lifecycle, wait_reasons
from cluster.machine.state import State
from cluster.policy.dispatch import ExhaustedResource
from quorate.wire.workers import WaitsRequest

routes = Routes("workers")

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


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/waits",
    "Report what a running job waits for; refused if the wait would deadlock",
    need=REPORT,
    problems=("stale_attempt", "lock_circle", "too_many_waiting"),
)
async def tell_wait(call: ApiRequest[WaitsRequest, Query]) -> None:
    services, body = call.services, call.body
    worker_id, waiter, attempt = identify_report(call)
    is_running = services.registry.runs(worker_id, waiter, attempt)
    require_current_attempt(services, waiter, [] if is_running else [waiter])
    if body.lock is not None:
        _record_wait(services, waiter, with_tenant(body.lock), body)
    if body.job_id is not None:
        job_id = parse_job_id(body.job_id)
        await require_visible(services, job_id)
        _record_wait(services, waiter, job_id, body)
    if body.workflow_id is not None:
        _record_wait(services, waiter, find_workflow(services, body.workflow_id).id, body)


def _record_wait(
    services: Services, waiter: int, awaited: AwaitedJobOrLock, body: WaitsRequest
) -> None:
    live, state = services.live, services.raft.state
    live.set_awaited(
        waiter, awaited, body.lock_owners, is_over=body.is_over, keeps_slot=body.keeps_slot
    )
    if body.is_over:
        return
    cycle = DeadlockSearch(state, services.registry, live).find_cycle(waiter, awaited)
    if not cycle:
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
