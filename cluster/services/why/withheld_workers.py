"""Explains for `why` which workers a job fits but may not use: reserved, resting and avoided ones.

It asks the gates that the dispatcher asks, so it works only on the leader.
"""

from collections.abc import Iterator
from itertools import islice

from cluster.actors.dispatch.retry_routing import RetryRouter
from cluster.actors.node_parts import NodeParts
from cluster.actors.workers.failure_streaks import Streak
from cluster.machine.reducers.workers.requirement_checker import amount_text
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.times import time_field, time_text
from quorate.wire.jobs import Obstacle

WORKERS_NAMED_MAX = 5


def worker_label(worker: WorkerRow) -> str:
    """Returns the worker's id, with its name if the caller may see that worker."""
    if all(map(PRINCIPAL.get().sees, worker.spec.queues)):
        return f"worker w{worker.id} ({worker.spec.name})"
    return f"worker w{worker.id}"


def job_label(view: JobView, queue: str, job_id: int) -> str:
    """Names a job of `queue` in the explanation of the job `view`."""
    if job_id == view.id:
        return "this job"
    return f"job {job_id}" if PRINCIPAL.get().sees(queue) else "another job"


def reservation_obstacles(node: NodeParts, view: JobView) -> Iterator[Obstacle]:
    resources, pools = node.worker_resources, node.registry.capacity
    serving = pools.serving((view.spec.queue, view.spec.name), view.wants)
    suitable = pools.suitable(view.wants, serving)
    refusing = suitable ^ resources.unreserved(view.wants, view.id, suitable)
    for session, (line, free_ms) in resources.reserved.items():
        worker = node.raft.state.tables.workers.get(session.worker_id)
        if worker is None or line.wants is None or (head := line.head()) is None:
            continue
        keeper = job_label(view, line.queue, head[2])
        text = f"{worker_label(worker)} is reserved for {keeper}"
        if head[2] == view.id:
            yield Obstacle("reserved", f"{text}, so that smaller jobs do not keep overtaking it")
        elif session.bit & refusing:
            if PRINCIPAL.get().sees(line.queue):
                needs = (f"{amount_text(amount)} {name}" for name, amount in line.wants.resources)
                text += f", which needs {', '.join(needs)}"
            text += f", and takes only jobs whose timeout ends by {time_text(free_ms)}"
            yield Obstacle("reserved", text)


def avoided_by(node: NodeParts, view: JobView) -> Workers:
    return RetryRouter(node.raft, node.registry, node.ready).avoided_by(view.id)


def avoidance_obstacles(node: NodeParts, view: JobView, avoided: Workers) -> Iterator[Obstacle]:
    tables = node.raft.state.tables
    step = tables.functions.failed_steps.by_job.get(view.id)
    subject = "its step" if step is not None and step.attempt == view.attempt else "it"
    for session in islice(node.registry.capacity.sessions(avoided), WORKERS_NAMED_MAX):
        if (worker := tables.workers.get(session.worker_id)) is not None:
            text = f"{subject} has failed on {worker_label(worker)}, so it waits for another worker"
            yield Obstacle("worker_avoided", text)


def rest_obstacles(node: NodeParts, view: JobView) -> Iterator[Obstacle]:
    registry, clock = node.registry, node.clock
    lane = view.spec.queue, view.spec.name
    resting = registry.capacity.resting(lane, view.wants)
    for session in islice(registry.capacity.sessions(resting), WORKERS_NAMED_MAX):
        worker = node.raft.state.tables.workers.get(session.worker_id)
        probes = registry.rests.probes_of(lane, session)
        if worker is None or probes is None:
            continue
        text = f"{worker_label(worker)} backs off from "
        if isinstance(probes, Streak):
            text += f"this task after {probes.failures} failures in a row ({probes.error_type})"
            probe = f"job {probes.probe_id}"
        else:
            text += "another task, must first show that it can complete this task"
            probe = "one job"  # It may belong to another tenant.
        text += ", and "
        left_ms = probes.pause_end_ms - clock.monotonic_ms()
        if probes.probe_id:
            yield Obstacle("worker_resting", f"{text}runs {probe} as a probe")
        elif left_ms > 0:
            until_ms = clock.now_ms() + left_ms
            text += f"gets its next probe job at {time_text(until_ms)}"
            yield Obstacle("worker_resting", text, "passes", time_field(until_ms))
        else:
            yield Obstacle("worker_resting", f"{text}takes only one job that has not failed there")
