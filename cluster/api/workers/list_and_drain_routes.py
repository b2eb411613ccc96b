"""/v1/workers: the routes that list, show, drain and deregister workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import chain
from typing import Any

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.queue_scope import may_see_worker
from cluster.api.access.role_permissions import LEAVE, READ_QUEUE
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.endpoint_framework import ApiRequest, Empty, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.job_rendering import time_field
from cluster.api.jobs.lookup_and_listing import (
    decode_cursor,
    encode_cursor,
    items_fitting_page,
    parse_worker_id,
)
from cluster.api.shared_query_types import WorkersQuery
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.state import State
from cluster.machine.views import WorkerView
from cluster.machine.workers import table
from cluster.machine.workers.capability_labels import own_labels
from cluster.machine.workers.job_requirements import release_of
from quorate.wire import workers as wire
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.workers import ReleasesAnswer, ReleaseView

RUNNING_SHOWN_MAX = 10_000  # job ids; a worker may hold twenty times as many

routes = Routes("workers")


def unknown_worker(worker_id: int) -> ProblemError:
    return ProblemError(
        "unknown_worker",
        f"no worker has the id w{worker_id}; a worker that had it must register again",
    )


def waiting_functions(state: State, job_ids: Iterable[int]) -> int:
    """Counts the durable functions among running jobs that have an open wait, and so no slot."""
    functions = state.tables.functions.by_job
    if not functions:
        return 0
    return sum(job_id in functions and bool(functions[job_id].waits) for job_id in job_ids)


def _rests_from(services: Services, worker_id: int) -> list[str]:
    failing = chain.from_iterable(services.registry.rests.failing_workers())
    lanes = (each.lane for each in failing if each.worker_id == worker_id)
    return sorted({task for queue, task in lanes if PRINCIPAL.get().sees(queue)})


def render_worker(services: Services, view: WorkerView) -> wire.WorkerView:
    """Returns the API representation of a worker. Only the leader knows its liveness."""
    text_id, spec = f"w{view.id}", view.spec
    seen_ms = services.registry.last_seen_ms(view.id)
    blocked_seconds = services.registry.blocked_seconds(view.id)
    is_alive = services.registry.is_connected(view.id) or blocked_seconds is not None
    cpu_cores, memory_bytes = services.registry.usage(view.id)
    if view.draining:
        status = "draining"
    elif seen_ms is not None and not is_alive:
        status = "lost"
    else:
        status = "active"
    return wire.WorkerView(
        worker_id=text_id,
        id=text_id,
        name=spec.name,
        status=status,
        slots=spec.slots,
        running=len(view.running),
        running_jobs=[*map(str, view.running[:RUNNING_SHOWN_MAX])],
        queues=[*map(without_tenant, spec.queues)],
        tasks=spec.tasks,  # type: ignore[arg-type]  # a tuple is written like a list
        labels=_shown_labels(spec.labels),
        last_seen_at=time_field(seen_ms or 0),
        registered_at=time_field(view.registered_ms),
        address=spec.address or None,
        protocol=spec.protocol,
        blocked_seconds=blocked_seconds,
        overrunning_jobs=[str(job_id) for job_id in services.registry.overrunning_jobs(view.id)],
        cpu_cores=cpu_cores,
        memory_bytes=memory_bytes,
        running_but_waiting=waiting_functions(services.raft.state, view.running),
        rests_from=_rests_from(services, view.id),
    )


def visible_worker_id(call: ApiRequest[Any, Any]) -> int:
    """Returns the worker id in the URL. Raises unknown_worker if the caller may not see it."""
    worker_id = parse_worker_id(call.path("worker_id"))
    if PRINCIPAL.get().queues and not may_see_worker(call.services, worker_id):
        raise unknown_worker(worker_id)
    return worker_id


def find_worker(services: Services, worker_id: int) -> WorkerView:
    """Returns the worker with this id. Raises unknown_worker."""
    view = views.worker(services.raft.state, worker_id)
    if view is None:
        raise unknown_worker(worker_id)
    return view


@routes.add("GET", "/v1/workers", "List workers in order of registration", need=READ_QUEUE)
async def list_workers(call: ApiRequest[None, WorkersQuery]) -> wire.WorkersAnswer:
    limit, after_id = call.query.limit, decode_cursor(call.query.cursor)
    found = views.workers(
        call.services.raft.state, after_id, limit + 1, PRINCIPAL.get().visible_queues
    )
    answers = (render_worker(call.services, view) for view in found[:limit])
    items = await items_fitting_page(call.services, answers)
    more = len(items) < len(found)
    return wire.WorkersAnswer(items, encode_cursor(found[len(items) - 1].id) if more else None)


@routes.add("GET", "/v1/workers/{worker_id}", "Show a worker", need=READ_QUEUE)
async def get_worker(call: ApiRequest[None, Query]) -> wire.WorkerView:
    view = find_worker(call.services, visible_worker_id(call))
    return render_worker(call.services, view)


@routes.add(
    "POST",
    "/v1/workers/{worker_id}/drain",
    "Drain a worker: it gets no new jobs, finishes its running ones and exits",
    need=LEAVE,
)
async def drain_worker(call: ApiRequest[Empty, Query]) -> wire.WorkerView:
    worker_id = visible_worker_id(call)
    if not await call.services.registry.drain(worker_id):
        raise unknown_worker(worker_id)
    return render_worker(call.services, find_worker(call.services, worker_id))


@routes.add(
    "DELETE",
    "/v1/workers/{worker_id}",
    "Deregister a worker; its running jobs go to other workers",
    need=LEAVE,
)
async def remove_worker(call: ApiRequest[None, Query]) -> None:
    worker_id = visible_worker_id(call)
    started = call.services.polls.possibly_started(worker_id)
    if not await call.services.registry.deregister(worker_id, started):
        raise unknown_worker(worker_id)


# -- app release counts ----------------------------------------------------------------------------
# GET /v1/workers/releases: counts the workers and waiting jobs of each application release.

RELEASES_MAX = 1_000  # Users choose the names, so only the newest are listed.


@routes.add(
    "GET",
    "/v1/workers/releases",
    "Count workers and jobs by application release",
    need=READ_QUEUE,
)
async def list_releases(call: ApiRequest[None, Query]) -> ReleasesAnswer:
    """Releases that jobs wait for but no worker has come first. The others follow, starting with
    that of the newest worker. Workers without a release are counted under null."""
    services, principal, by_release = call.services, PRINCIPAL.get(), dict[str, Counter[str]]()
    state, slicer = services.raft.state, TimeSlicer(services.clock)
    for row in reversed([*table.first_workers(state, COUNT_MAX)]):
        await slicer.step()
        if principal.queues and not all(map(principal.sees, row.spec.queues)):
            continue
        counts = by_release.setdefault(row.spec.labels.get(RELEASE_LABEL, ""), Counter())
        counts["workers"] += 1
        counts["draining"] += row.draining
        counts["slots"] += row.spec.slots
        counts["running"] += len(row.running)
    without_workers = dict[str, Counter[str]]()
    for lane in list(services.ready.all_placed()):  # Copy, because lanes change during awaits.
        await slicer.step()
        if (
            not (name := release_of(lane.wants))
            or not lane.has_jobs
            or not principal.sees(lane.queue)
        ):
            continue
        counts = (
            by_release[name] if name in by_release else without_workers.setdefault(name, Counter())
        )
        counts["waiting"] += sum(map(len, lane.lines()))
    items = [
        ReleaseView(name or None, **counts)
        for name, counts in (without_workers | by_release).items()
    ]
    return ReleasesAnswer(items[:RELEASES_MAX])


def _shown_labels(labels: dict[str, str]) -> dict[str, str]:
    shown = own_labels(labels)
    if VERSION_LABEL in shown:
        shown[VERSION_LABEL] = without_tenant(shown[VERSION_LABEL])
    return shown
