"""The tags by which the jobs of a workflow, and of each of its steps, can be listed."""

import re

from msgspec.structs import replace

from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from quorate.wire.parsing.encoded_attributes import workflow_tag

STEP_TAG = re.compile(r"workflow:([0-9]{1,18})/([^/]+)")  # matches the workflow and the step


def with_workflow_tags(spec: JobSpec, flow: Workflow, plan: StepPlan) -> JobSpec:
    """Return the spec with the tags by which the jobs of a workflow or step can be listed."""
    workflow_tags = dict.fromkeys(
        (workflow_tag(flow.id), step_tag(flow, plan), results_tag(flow, plan))
    )
    return replace(spec, tags=(*spec.tags, *workflow_tags))


def without_workflow_tags(spec: JobSpec) -> JobSpec:
    """Return the spec for a copy of a job, which does not belong to the original's workflow."""
    own = {tag.partition("/")[0] for tag in spec.tags if STEP_TAG.match(tag)}
    return replace(spec, tags=tuple(tag for tag in spec.tags if tag.partition("/")[0] not in own))


def step_tag(flow: Workflow, plan: StepPlan) -> str:
    """Return the tag that all jobs of a step carry."""
    return workflow_tag(flow.id, plan.id)


def results_tag(flow: Workflow, plan: StepPlan) -> str:
    """Return the tag that only the current jobs of a map step carry. After a rerun it is numbered,
    so that later steps do not read the results of the earlier run as well."""
    for step_index, count in flow.reruns.items() if plan.is_group else ():
        if flow.plans[step_index].id == plan.id:
            return f"{step_tag(flow, plan)}/{count + 1}"
    return step_tag(flow, plan)
