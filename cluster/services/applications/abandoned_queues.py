"""Finds the jobs that a promotion leaves without a worker, in a queue that has left the code."""

import shlex

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.footprint import ANY_QUEUE
from cluster.actors.applications.stored_work import Kind, Lane, jobs_by_lane, stored_work
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.jobs.links.priority_inheritance import PENDING
from cluster.machine.reducers.schedules.following_runs import is_unstarted
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import Standing, standing_of
from cluster.machine.stored.jobs.lifecycle import READY
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from quorate.wire.applications import VERSION_LABEL, FindingView


def jobs_left_behind(node: NodeParts, old: Version, new: Version) -> Yielding[list[FindingView]]:
    """Only the lanes of `old` count, so jobs that were stranded earlier are not reported again."""
    state = node.raft.state
    queues = {*old.outline.queues}.difference(new.outline.queues)
    lanes = {
        lane: at_risk
        for lane in jobs_by_lane(state)
        if lane[0] in queues and old.has_lane(*lane) and PRINCIPAL.get().sees(lane[0])
        if (at_risk := _states_at_risk(node, new, lane))
    }
    fit = CodeFit(lambda: state, node.data_keys)
    found = []
    for work in stored_work(state, node.ready, Kind.JOB, lanes=lanes):
        if work is not None and (job := work.job) is not None:
            lane = work.call.lane
            if job.state in lanes[lane] and _stays(state, fit, new, job.id):
                found.append(_finding(new, lane, job.id))
                del lanes[lane]
        yield
    return found


def _states_at_risk(node: NodeParts, new: Version, lane: Lane) -> frozenset[int]:
    """An outgoing worker drains the ready jobs, and may be gone when the others become due."""
    state = node.raft.state
    queue, task = lane
    at_risk = PENDING
    for worker in state.tables.workers.values():
        if worker.draining or not node.registry.is_connected(worker.id):
            continue
        if task not in worker.spec.tasks or {queue, ANY_QUEUE}.isdisjoint(worker.spec.queues):
            continue
        version = state.tables.versions.find(worker.spec.labels.get(VERSION_LABEL, ""))
        if version is None or version.application != new.application:
            return frozenset()
        standing = standing_of(state, worker.spec.labels)
        if version.release_name == new.release_name or standing is Standing.CANARY:
            return frozenset()
        if standing is not Standing.UNDEPLOYED:
            at_risk = PENDING - {READY}
    return at_risk


def _stays(state: State, fit: CodeFit, new: Version, job_id: int) -> bool:
    """The application's scheduled jobs and unstarted runs follow their new definitions."""
    job = state.tables.jobs[job_id]
    if not fit.is_bound_to(new.application, job):
        return True
    for flow, _ in fit.steps_of(job_id):
        return not is_unstarted(state, flow.id)
    return job.extra is None or not job.extra.schedule_id


def _finding(new: Version, lane: Lane, job_id: int) -> FindingView:
    queue = without_tenant(lane[0])
    task = lane[1]
    listing = shlex.join(["--queue", queue, "--name", task, "--status", "pending"])
    advice = "This release lacks the task, so its jobs need a worker of the previous release."
    if code := new.outline.tasks.get(task):
        advice = (
            f"Move each job, as in `quorate jobs change {job_id} --queue "
            f"{without_tenant(code.queue)}`, or start a worker with `--queues {queue}`."
        )
    text = (
        f"Jobs of {task} wait in the queue {queue}, which this release does not serve. "
        f"`quorate jobs list {listing}` lists them. {advice}"
    )
    return FindingView(f"unserved:{queue}", "error", text)
