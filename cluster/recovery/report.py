"""Lists what a failover lost. docs/run/failover.md explains the actions.

An entry has a `reason` if it cannot be recovered in full.
"""

from typing import Any

from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.reducers.workflows import views
from cluster.machine.stored.imports.commands import Item, StoredJob, StoredMessage, StoredWorkflow
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job
from cluster.recovery.tail import Tail
from cluster.services.base.times import time_text

Entry = dict[str, Any]

RECREATED_AFTER_START = (
    "it had started, and the job that replaces it has another id and public id, so other systems "
    "may not recognise the repetition"
)


def list_losses(tail: Tail, items: list[Item], now_ms: int) -> dict[str, Any]:
    stored = {item.origin.id: item for item in items if isinstance(item, StoredJob)}
    workflows = {
        item.origin.id: _workflow(tail, item) for item in items if isinstance(item, StoredWorkflow)
    }
    jobs = []
    others = {*tail.recreated, *tail.finished, *tail.steps} - tail.lost.keys()
    for job_id in sorted({*stored, *others}):
        if (job := tail.job(job_id)) is None:
            continue
        item = stored.get(job_id)
        jobs.append(_job(tail, job, item, now_ms))
        if item is not None and item.origin.parent_id in workflows:
            workflows[item.origin.parent_id]["job_ids"].append(str(job_id))
    return {
        "jobs": jobs,
        "workflows": [*workflows.values()],
        "messages": [_message(item) for item in items if isinstance(item, StoredMessage)],
        "other_changes": dict(tail.other_changes),
    }


def _job(tail: Tail, job: Job, item: StoredJob | None, now_ms: int) -> Entry:
    spec, tables = job.spec_row.spec, tail.state.tables
    entry = {
        "job_id": str(job.id),
        "name": spec.name,
        "queue": spec.queue,
        "status": lifecycle.STATUS[job.state],
        "action": _action(tail, job, item, now_ms),
        "created_at": time_text(job.created_ms),
        "schedule_id": (job.extra and job.extra.schedule_id) or None,
        "steps": tail.steps[job.id],
    }
    function = tables.functions.find(job.id) or tail.journals.get(job.id)
    if job.id in tail.recreated and tail.steps[job.id] and not (function and function.key_seed):
        entry["reason"] = (
            "the job that replaces it repeats its completed steps with other step keys"
        )
    elif job.id in tail.recreated and job.attempt:
        entry["reason"] = RECREATED_AFTER_START
    elif item is not None and job.id in tables.stopping.by_job and (item.callbacks or item.calls):
        entry["reason"] = "it was being cancelled, and its follow-up and undo jobs will not run"
    elif item is not None and item.is_replaceable and item.follows and tail.state.level < LEVEL_13:
        entry["reason"] = (
            f"below feature level 13, job {item.follows[-1].id} may have taken a newer submission "
            "of its unique key unnoticed; submit the current payload again"
        )
    return entry


def _action(tail: Tail, job: Job, item: StoredJob | None, now_ms: int) -> str:
    if item is None:
        return "recreated" if job.id in tail.recreated else "runs_again"
    if item.origin.parent_id in tail.workflows:
        return "lost_workflow"
    if lifecycle.is_finished(job.state):
        return "exported" if item.is_rerun else "finished"
    if job.extra is not None and not job.attempt and 0 < job.extra.expires_at_ms <= now_ms:
        return "expired"
    return "lost_parent" if item.origin.parent_id in tail.state.tables.jobs else "exported"


def _workflow(tail: Tail, item: StoredWorkflow) -> Entry:
    flow = tail.workflows[item.origin.id]
    view = views.workflow(tail.state, flow.id)
    return {
        "workflow_id": str(flow.id),
        "name": flow.name,
        "key": flow.key or None,
        "status": lifecycle.STATUS[flow.state] if view is None else view.status,
        "created_at": time_text(flow.created_ms),
        "action": "exported" if item.row.state == lifecycle.RUNNING else "finished",
        "job_ids": [],
        "steps": sum(
            step.state == lifecycle.COMPLETED or step.completed > 0 for step in flow.steps
        ),
    }


def _message(item: StoredMessage) -> Entry:
    return {
        "message_id": str(item.origin.id),
        "job_id": str(item.job_id),
        "queue": item.origin.queue,
        "topic": item.message.topic,
        "sent_at": time_text(item.message.sent_ms),
        "action": "exported",
    }
