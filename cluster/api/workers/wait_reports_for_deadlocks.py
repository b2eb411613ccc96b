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
from cluster.actors.workers.live_progress_and_logs import Awaited
from cluster.api.access.role_permissions import REPORT
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.lookup_and_listing import parse_job_id, require_seen
from cluster.api.workers.polling import report_of, require_accepted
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
PLACES = {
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
async def tell_wait(call: Call[WaitsRequest, Query]) -> None:
    services, body = call.services, call.body
    worker_id, waiter, attempt = report_of(call)
    is_running = services.registry.runs(worker_id, waiter, attempt)
    require_accepted(services, waiter, [] if is_running else [waiter])
    if body.lock is not None:
        _record_wait(services, waiter, with_tenant(body.lock), body)
    if body.job_id is not None:
        job_id = parse_job_id(body.job_id)
        await require_seen(services, job_id)
        _record_wait(services, waiter, job_id, body)
    if body.workflow_id is not None:
        _record_wait(services, waiter, find_workflow(services, body.workflow_id).id, body)


def _record_wait(services: Services, waiter: int, awaited: Awaited, body: WaitsRequest) -> None:
    live, state = services.live, services.raft.state
    live.set_awaited(
        waiter, awaited, body.lock_owners, is_over=body.is_over, keeps_slot=body.keeps_slot
    )
    if body.is_over:
        return
    circle = DeadlockSearch(state, services.registry, live).find_cycle(waiter, awaited)
    if not circle:
        return
    crowd = len(live.awaited)
    live.set_awaited(waiter, awaited, is_over=True)
    slots = [place for place, thing in enumerate(circle) if type(thing) is tuple]
    if any(not isinstance(circle[place + 1], ExhaustedResource) for place in slots):
        raise ProblemError(
            "too_many_waiting",
            f"job {awaited} cannot get a slot: {crowd} jobs hold all slots while they "
            "wait for other jobs. Use steps of a workflow or `depends_on`, which wait "
            "without a slot, or add workers",
        )
    text = "; ".join(_steps(state, [thing for thing in circle if type(thing) is not tuple]))
    if any(isinstance(thing, ExhaustedResource) for thing in circle):
        text += f". {FIX_ADVICE}"
    raise ProblemError("lock_circle", f"job {waiter} would wait for ever: {text}")


def _steps(state: State, circle: Sequence[WaitTarget]) -> Iterator[str]:
    for one, other in pairwise(circle):
        if isinstance(one, (str, PermitRequest)):
            yield (
                f"job {other} has lock {without_tenant(one if isinstance(one, str) else one.lock)}"
            )
            continue
        if isinstance(one, ExhaustedResource):
            yield f"job {other} has {'one' if len(one.jobs) > 1 else 'it'}"
            continue
        if isinstance(other, StepJobs):
            continue
        if isinstance(one, StepJobs):
            yield f"job {other} is a step of workflow {circle[0]}"
            continue
        row = wait_reasons.live_row(state, one) if isinstance(one, int) else None
        is_begun = row is not None and (
            row.state == lifecycle.RUNNING or state.tables.functions.is_away(row.id, row.attempt)
        )
        if isinstance(other, ExhaustedResource):
            yield f"job {one} needs {_describe_resource(other)}"
        elif isinstance(other, PermitRequest):
            yield f"job {one} needs {other.number} places of lock {without_tenant(other.lock)}"
        elif isinstance(other, str):
            yield f"job {one} {'waits for' if is_begun else 'needs'} lock {without_tenant(other)}"
        elif is_begun:
            yield f"job {one} waits for job {other}"
        else:
            yield f"job {one} starts after job {other}"


def _describe_resource(taken: ExhaustedResource) -> str:
    return PLACES.get(taken.kind, f"a place for {taken.kind} {{}}").format(
        without_tenant(taken.name)
    )
