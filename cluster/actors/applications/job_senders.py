"""Says for which releases a job without a contract may have been written."""

from __future__ import annotations

import re

from cluster.machine.applications.standing import Standing, standing_of
from cluster.machine.applications.tables import Version
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.workflows.table import WORKFLOWS, Workflow
from quorate.wire.applications import VERSION_LABEL

# The cluster adds the parent's `JobEnd` to the payload of a follow-up job.
PARENT_OUTCOME = re.compile(rb'"job":\{"id":"\d+","name":"[^"]*","status":"\w+","attempt":')


def may_be_written_for(state: State, version: Version, job: Job) -> bool:
    """The application's own code writes the payloads of steps and follow-up jobs, and the state
    does not record its version. Other jobs are for the current release, or that of their time."""
    standing = standing_of(state, {VERSION_LABEL: version.name})
    if standing is Standing.CURRENT or _was_current(state, version, job.created_ms):
        return True
    for watcher in state.tables.watched.of(job.id):
        if watcher.kind == WORKFLOWS and watcher.place >= 0:
            flow = state.tables.workflows.by_id[watcher.id]
            return standing is not Standing.RETIRED or _may_have_run(state, version, flow, job)
    return PARENT_OUTCOME.search(bytes(job.payload)) is not None


def _was_current(state: State, version: Version, at_ms: int) -> bool:
    for deploy in reversed(state.tables.applications.by_name[version.application].deploys):
        if deploy.at_ms <= at_ms:
            release: str = deploy.release or deploy.version_id
            return release == version.release_name
    return False


def _may_have_run(state: State, retired: Version, flow: Workflow, job: Job) -> bool:
    """Return whether a run began under a retired version, or has another step whose contract in
    that version differs from the current one."""
    tables = state.tables
    current = tables.versions.find(tables.applications.by_name[retired.application].current)
    if current is None or _was_current(state, retired, flow.created_ms):
        return True
    names = {plan.spec.name for plan in flow.plans if plan.has_job} - {job.spec_row.spec.name}
    old, new = retired.outline.tasks, current.outline.tasks
    return any(
        name not in new or old[name].contract != new[name].contract for name in names & old.keys()
    )
