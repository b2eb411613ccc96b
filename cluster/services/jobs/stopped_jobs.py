"""Explains a stopped job, and finds the jobs, workflow steps and schedules that wait for one."""

from itertools import islice

from cluster.actors.applications.stopped_functions import next_try_ms, stopped_attempts
from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.durable.retry_obstacles import obstacle_to_new_payload
from cluster.machine.reducers.schedules.run_outcome_tracking import overlapping_runs
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import REFUSE
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.job_tags import STEP_TAG
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypted_text
from cluster.services.access.payload_redaction import visible_error
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.times import time_field, time_text
from cluster.services.manifests.job_versions import version_of_attempt
from quorate.wire.durable import FUNCTION_RAISES
from quorate.wire.jobs import Obstacle

JOBS_SCANNED_MAX = 1_000
ACCEPT = "--accept-changes"
BLOCKING_POLICIES = ("skip", "buffer_one", "buffer_all")  # These wait for the active run.


def stop_obstacle(node: NodeParts, view: JobView) -> Obstacle:
    """Returns the cause of a job's stop, with one remedy."""
    text = f"it has stopped: {_cause(node, view)}"
    return Obstacle("stopped", text, "yours", time_field(_next_ms(node.raft.state, view)))


def other_remedies(node: NodeParts, view: JobView) -> str:
    """Returns what `why` adds to the explanation of a stop."""
    state = node.raft.state
    stops = stopped_attempts(state.tables.jobs[view.id])
    versions = (version_of_attempt(node, each.worker_id) for each in stops)
    text = f"It is tried again at {time_text(_next_ms(state, view))}"
    if refusing := ", ".join(dict.fromkeys(filter(None, versions))):
        text = f"It cannot run on {refusing}. {text}"
    cause = _cause(node, view)
    if cause.startswith(FUNCTION_RAISES):
        return f"{text}. If its payload is the cause, {advise_payload_repair(node, view.id)}"
    if ACCEPT in cause:
        return text
    return f"{text}. To go on with the code as it is, run `quorate jobs retry {view.id} {ACCEPT}`"


def _cause(node: NodeParts, view: JobView) -> str:
    """Returns the worker's message, which ends with its remedy."""
    stops = stopped_attempts(node.raft.state.tables.jobs[view.id])
    message = visible_error(decrypted_text(node, stops[0].error_message)) if stops else ""
    message = message.replace("jobs retry ID", f"jobs retry {view.id}").removesuffix(".")
    if ACCEPT in message or "deploy" in message.lower():
        return message
    return f"{message}. Deploy a fix".removeprefix(". ")


def _next_ms(state: State, view: JobView) -> int:
    if view.state == lifecycle.READY:
        return next_try_ms(state, state.tables.jobs[view.id])
    return view.run_at_ms


def advise_payload_repair(node: NodeParts, job_id: int) -> str:
    """Says how to correct the payload of a stopped function and keep its completed steps."""
    command = f"quorate dlq replay {job_id} --merge JSON --keep-steps"
    if obstacle_to_new_payload(node.raft.state, job_id, REFUSE, reruns=False) is None:
        return f"correct it with `{command}`"
    # An `except` or `finally` block may have refunded before the function stopped.
    return (
        f"look at `quorate jobs steps {job_id}`. If nothing was refunded or otherwise compensated, "
        f"correct the payload with `{command} --failed-steps force`"
    )


def stop_of_call(node: NodeParts, view: JobView) -> Obstacle | None:
    """Explains a stopped job that this function waits for, directly or through further calls."""
    state = node.raft.state
    if not state.tables.functions.declarations.diverged:
        return None
    job_ids = [view.id]
    for job_id in islice(job_ids, JOBS_SCANNED_MAX):
        called = views.job(state, job_id)
        if called is None or not PRINCIPAL.get().sees(called.spec.queue):
            continue
        if called.is_stopped and job_id != view.id:
            text = (
                f"it waits for job {job_id}, which has stopped (`quorate why {job_id}`): "
                f"{_cause(node, called)}"
            )
            return Obstacle("stopped", text, "yours")
        if (row := state.tables.functions.find(job_id)) is not None:
            job_ids += [wait.awaited_job for wait in row.waits if wait.awaited_job]
    return None


def stopped_item(state: State, tag: str) -> JobView | None:
    """Returns a stopped job among the items of a workflow step, which have this tag."""
    for job_id in islice(state.tables.functions.declarations.diverged, JOBS_SCANNED_MAX):
        job = state.tables.jobs.get(job_id)
        if job is not None and tag in job.spec_row.spec.tags:
            view = views.job(state, job_id)
            if view is not None and view.is_stopped:
                return view
    return None


def blocked_schedules(state: State, job_id: int) -> set[str]:
    """Returns the schedules that start no run until this job ends. The job is their run, a step of
    their run, or is called by one of those."""
    tables = state.tables
    blocked = set[str]()
    job_ids = [job_id]
    for each in islice(job_ids, JOBS_SCANNED_MAX):
        if (job := tables.jobs.get(each)) is None:
            continue
        job_ids += [caller.job_id for caller in tables.callers.callers_of(each)]
        runs = {each: job.extra.schedule_id} if job.extra is not None else {}
        for step in filter(None, map(STEP_TAG.match, job.spec_row.spec.tags)):
            if (flow := tables.workflows.by_id.get(int(step[1]))) is not None:
                runs[flow.id] = flow.schedule_id
        blocked.update(name for run_id, name in runs.items() if _is_blocked(state, name, run_id))
    return blocked


def _is_blocked(state: State, schedule_id: str, run_id: int) -> bool:
    row = state.tables.schedules.get(schedule_id)
    if row is None or row.overlap not in BLOCKING_POLICIES:
        return False
    return run_id in overlapping_runs(state, row)
