"""Lists, shows, resizes, drains and deregisters workers."""

from collections import Counter
from functools import partial
from itertools import chain

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.workers import views as workers_views
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workers.capability_labels import RESIZE_LABEL, own_labels
from cluster.machine.stored.workers.commands import ResizeWorker
from cluster.machine.views import WorkerView
from cluster.projections.queue_activity import sleeping_ids, used_slots
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import may_see_worker
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.list_search import searched, yielding
from cluster.services.base.pagination import items_fitting_page
from cluster.services.base.parameters import WorkersQuery
from cluster.services.base.times import time_field
from cluster.services.jobs.lookup_and_listing import decode_cursor, encode_cursor
from quorate.wire import workers as wire
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.frames import PYTHON_LABEL
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.workers import ReleasesAnswer, ReleaseView

RUNNING_SHOWN_MAX = 10_000  # job ids; a worker may hold twenty times as many


def unknown_worker(worker_id: int) -> ProblemError:
    return ProblemError(
        "unknown_worker",
        f"no worker has the id w{worker_id}; a worker that had it must register again",
    )


def _rests_from(node: NodeParts, worker_id: int) -> list[str]:
    failing = chain.from_iterable(node.registry.rests.failing_workers())
    lanes = (each.lane for each in failing if each.worker_id == worker_id)
    return sorted({task for queue, task in lanes if PRINCIPAL.get().sees(queue)})


def render_worker(node: NodeParts, view: WorkerView) -> wire.WorkerView:
    """Returns the API representation of a worker. Only the leader knows its liveness."""
    text_id, spec = f"w{view.id}", view.spec
    seen_ms = node.registry.last_seen_ms(view.id)
    blocked_seconds = node.registry.blocked_seconds(view.id)
    is_alive = node.registry.is_connected(view.id) or blocked_seconds is not None
    cpu_cores, memory_bytes = node.registry.usage(view.id)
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
        overrunning_jobs=[str(job_id) for job_id in node.registry.overrunning_jobs(view.id)],
        cpu_cores=cpu_cores,
        memory_bytes=memory_bytes,
        running_but_waiting=len(sleeping_ids(node.raft.state, view.running, node.clock.now_ms())),
        rests_from=_rests_from(node, view.id),
        python=spec.labels.get(PYTHON_LABEL),
    )


def require_visible_worker(node: NodeParts, worker_id: int) -> None:
    """Raises unknown_worker if the caller may not see the worker."""
    if PRINCIPAL.get().queues and not may_see_worker(node, worker_id):
        raise unknown_worker(worker_id)


def find_worker(node: NodeParts, worker_id: int) -> WorkerView:
    """Returns the worker with this id. Raises unknown_worker."""
    view = views.worker(node.raft.state, worker_id)
    if view is None:
        raise unknown_worker(worker_id)
    return view


def _searched_text(view: WorkerView) -> str:
    return " ".join((f"w{view.id}", view.spec.name, *map(without_tenant, view.spec.queues)))


async def list_workers(node: NodeParts, query: WorkersQuery) -> wire.WorkersAnswer:
    limit, after_id = query.limit, decode_cursor(query.cursor)
    read = partial(views.workers, node.raft.state, queues=PRINCIPAL.get().visible_queues)
    find = searched(yielding(read), query.search, lambda view: view.id, _searched_text)
    found = await TimeSlicer(node.clock).run(find(after_id, limit + 1))
    answers = (render_worker(node, view) for view in found[:limit])
    items = await items_fitting_page(node, answers)
    more = len(items) < len(found)
    return wire.WorkersAnswer(items, encode_cursor(found[len(items) - 1].id) if more else None)


def get_worker(node: NodeParts, worker_id: int) -> wire.WorkerView:
    require_visible_worker(node, worker_id)
    return render_worker(node, find_worker(node, worker_id))


async def drain_worker(node: NodeParts, worker_id: int) -> wire.WorkerView:
    require_visible_worker(node, worker_id)
    if not await node.registry.drain(worker_id):
        raise unknown_worker(worker_id)
    return render_worker(node, find_worker(node, worker_id))


async def resize_worker(node: NodeParts, worker_id: int, slots: int) -> wire.WorkerView:
    require_visible_worker(node, worker_id)
    if RESIZE_LABEL not in find_worker(node, worker_id).spec.labels:
        raise ProblemError(
            "validation",
            f"worker w{worker_id} cannot be resized, because it lacks the capability `resize`. "
            "Restart it with the new number of slots",
        )
    await propose(node, ResizeWorker(worker_id, slots))
    return render_worker(node, find_worker(node, worker_id))


async def remove_worker(node: NodeParts, worker_id: int) -> None:
    require_visible_worker(node, worker_id)
    started = node.polls.possibly_started(worker_id)
    if not await node.registry.deregister(worker_id, started):
        raise unknown_worker(worker_id)


# GET /v1/workers/releases: counts the workers and waiting jobs of each application release.

RELEASES_MAX = 1_000  # Users choose the names, so only the newest are listed.


async def list_releases(node: NodeParts) -> ReleasesAnswer:
    principal = PRINCIPAL.get()
    by_release = dict[str, Counter[str]]()
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    for row in reversed([*workers_views.first_workers(state, COUNT_MAX)]):
        await slicer.step()
        if principal.queues and not all(map(principal.sees, row.spec.queues)):
            continue
        counts = by_release.setdefault(row.spec.labels.get(RELEASE_LABEL, ""), Counter())
        counts["workers"] += 1
        counts["draining"] += row.draining
        counts["slots"] += row.spec.slots
        counts["running"] += used_slots(state, row, node.clock.now_ms())
    without_workers = dict[str, Counter[str]]()
    for lane in list(node.ready.all_placed()):  # Copy, because lanes change during awaits.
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
