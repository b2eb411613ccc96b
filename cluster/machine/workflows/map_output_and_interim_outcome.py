"""Builds the output of a map step, and the interim outcome of a step that has not ended."""

from __future__ import annotations

import msgspec

from cluster.machine.feature_level_support import CORRECTIONS
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.workflows.compensation import results_tag
from cluster.machine.workflows.table import WAITING, Workflow

NULL = msgspec.Raw(b"null")


def items_output(level: int, flow: Workflow, place: int, failed: int) -> msgspec.Raw:
    """Return a map step's output: item counts, the first errors, and the tag of its jobs."""
    plan, step = flow.plans[place], flow.steps[place]
    counts = {"total": step.total, "completed": step.completed, "failed": failed}
    errors = [{"job_id": str(job_id), "error": text} for job_id, text in step.errors]
    results = {"tag": results_tag(flow, plan)} if level >= CORRECTIONS else {}
    return msgspec.Raw(msgspec.json.encode({**counts, "errors": errors, **results}))


def outcome_so_far(level: int, flow: Workflow, place: int) -> bytes:
    """Return a step's interim outcome, for a later step that starts before this one ends."""
    plan, step = flow.plans[place], flow.steps[place]
    output = NULL
    if plan.is_group and step.state != WAITING:
        failed = step.total - step.completed - step.open - step.unstarted_items
        output = items_output(level, flow, place, failed)
    status = "waiting" if step.state == WAITING else lifecycle.STATUS[step.state]
    job_id = str(step.job_id) if step.job_id else ""
    name = plan.spec.name if job_id else plan.id
    return encode_outcome(JobEnd(job_id, name, status, 0, None, None, output))
