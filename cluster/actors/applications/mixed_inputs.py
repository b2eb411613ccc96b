"""Keeps a spare release from writing the input of a step whose parameters have changed.

An earlier release or a canary may take the jobs of a run for which the current release has no free
slot. A later step would then get results of both releases, and might fit neither.
"""

from cluster.actors.applications.replaced_releases import has_replaced_current
from cluster.machine.reducers.applications.standing import is_deployed
from cluster.machine.reducers.workflows.step_contracts import (
    declared_task,
    spec_of_step,
    writers_of_inputs,
)
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import TaskCode, Version
from cluster.machine.stored.applications.standing import Standing, standing_of
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.contracts import Contract


def is_spare(state: State, version: Version) -> bool:
    standing = standing_of(state, {VERSION_LABEL: version.name})
    is_admitted = standing in (Standing.EARLIER, Standing.CANARY)
    return is_admitted and is_deployed(state, version.application)


def changed_reader(
    state: State, version: Version, current: Version, flow: Workflow, index: int
) -> StepPlan | None:
    """Return a step that reads this step's result, and has other parameters in the current version.
    Return None if the run needs the spare version anyway, or only that version is running."""
    plan = flow.plans[index]
    if plan.needs and plan.needs.keys and release_of(plan.needs.keys.wants):
        return None
    code = declared_task(state, current.name, plan.spec.name)
    digests = {"", Contract.parse("" if code is None else code.contract).digest}
    own = Contract.parse_all(spec_of_step(state, flow, plan).contract)
    if any(each.digest not in digests for each in own):
        return None
    for follower in state.tables.workflows.graphs[flow.id].followers[index]:
        reader = flow.plans[follower]
        if not reader.has_job or index not in reader.data_sources():
            continue
        spare = declared_task(state, version.name, reader.spec.name)
        names = (current.name, *writers_of_inputs(flow, reader))
        if not any(_reads_alike(spare, declared_task(state, n, reader.spec.name)) for n in names):
            return None if has_replaced_current(state, version, [plan.spec.name]) else reader
    return None


def _reads_alike(one: TaskCode | None, other: TaskCode | None) -> bool:
    """Either task may have further optional parameters."""
    if one is None or other is None or not (one.contract and other.contract):
        return True
    shorter, longer = sorted((one.parameters, other.parameters), key=len)
    further = longer[len(shorter) :]
    return longer[: len(shorter)] == shorter and all(each.is_optional for each in further)
