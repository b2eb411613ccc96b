"""Keeps a spare release from writing the input of a step whose parameters have changed.

An earlier release or a canary may take the jobs of a run for which the current release has no free
slot. A later step would then get results of both releases, and might fit neither.
"""

from __future__ import annotations

from cluster.machine.applications.standing import Standing, is_deployed, standing_of
from cluster.machine.applications.tables import Version
from cluster.machine.state import State
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.step_contracts import (
    declared_contract,
    spec_of_step,
    writers_of_inputs,
)
from cluster.machine.workflows.table import Workflow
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
    Return None if the run needs the spare version anyway."""
    plan = flow.plans[index]
    own = Contract.parse_all(spec_of_step(state, flow, plan).contract)
    if {each.digest for each in own} - {"", _digest(state, current.name, plan)}:
        return None
    for follower in state.tables.workflows.graphs[flow.id].followers[index]:
        reader = flow.plans[follower]
        if not reader.has_job or index not in reader.data_sources():
            continue
        accepted = (current.name, *writers_of_inputs(flow, reader))
        digests = {_digest(state, name, reader) for name in accepted}
        if "" not in digests and _digest(state, version.name, reader) not in digests:
            return reader
    return None


def _digest(state: State, version_name: str, plan: StepPlan) -> str:
    return Contract.parse(declared_contract(state, version_name, plan.spec.name)).digest
