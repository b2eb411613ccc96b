"""The leader's selection of steps has the same effects as a command without a decision."""

import random

import pytest
from machine_replicas import dump
from machine_workflows import raised, tell
from msgspec.structs import replace
from random_graphs import by_hand, move, plans_of, with_teardowns

from cluster.machine import commands as c
from cluster.machine.reducers.journals.repair_decisions import workflow_checksum
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record, WorkflowDecision
from cluster.machine.stored.workflows.commands import (
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.services.repairs.step_selection import steps_of_rerun, steps_of_retry
from tests.nightly import first


def decided(state: State, command: c.Command) -> c.Command:
    flow = state.tables.workflows.by_id[1]
    read = {1: workflow_checksum(state, flow)}
    if isinstance(command, RetryWorkflow):
        steps = steps_of_retry(state, flow, failed_only=command.failed_only)
        return replace(command, decision=WorkflowDecision(read, retry=steps))
    if isinstance(command, RerunSteps):
        reruns = {1: steps_of_rerun(state, flow, command)}
        return replace(command, decision=WorkflowDecision(read, reruns=reruns))
    return command


def next_commands(state: State, rng: random.Random) -> list[c.Command]:
    """Half of the jobs that fail are durable functions."""
    if rng.random() < 0.03:
        plans = state.tables.workflows.by_id[1].plans
        return [RerunWithGraph((1,), only_failed=True, plans=plans)]
    commands = by_hand(state, rng) if rng.random() < 0.1 else move(state, rng)
    match commands:
        case [c.AssignJobs(_, [job_id]), c.FailJobs()] if rng.random() < 0.5:
            attempt = state.tables.jobs[job_id].attempt + 1
            save = Save(job_id, attempt, 1, Record(b'"%d"' % attempt, COMPLETED, b"1"))
            commands.insert(1, AdvanceFunctions(1, [save]))
    return commands


def final_state(seed: int, *, has_decisions: bool) -> bytes:
    rng = random.Random(seed)
    state = raised()
    plans = plans_of(rng)
    if seed % 3:  # The retry of an undone workflow would select every step.
        plans = tuple(replace(each, undo=None) for each in plans)
    tell(state, SubmitWorkflow("flow", plans if seed % 4 else with_teardowns(plans, rng)))
    for _ in range(100):
        for command in next_commands(state, rng):
            tell(state, decided(state, command) if has_decisions else command)
    state.digest = 0  # It covers the bytes of the commands.
    return dump(state)


@pytest.mark.parametrize("seed", first(12, range(300)))
def test_a_decision_changes_no_effect(seed: int) -> None:
    assert final_state(seed, has_decisions=True) == final_state(seed, has_decisions=False)
