"""Generates random commands for workflows and events. See `machine_moves`."""

from typing import Any

from machine_values import Move, pick, spec_of

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13, LEVEL_14, LEVEL_15
from cluster.machine.state import State
from cluster.machine.stored.hooks.commands import MakeRoomForEvent, PublishEvent, SendEvent
from cluster.machine.stored.jobs.rows import Callback, JobKey, JobSpec, KeySet, Needs
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    LimitFanOuts,
    MarkStep,
    NameAwaitedEvent,
    PauseWorkflow,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitWorkflow,
    TakeCurrentGraph,
)
from cluster.machine.stored.workflows.output_conditions import Condition
from cluster.machine.stored.workflows.rows import (
    MAP_ITEM_REF,
    Edge,
    StepPlan,
    Wait,
    input_ref,
    outcome_ref,
)

ENDS: tuple[Any, ...] = ("success", "failure", "ended")

NOTES = b'{"description":"b"}'


def workflow(state: State, m: Move) -> c.Command:
    """Submits a random workflow of three to six steps, or operates on an existing workflow."""
    known = list(state.tables.workflows.by_id)
    if m.a > 6 and m.d % 3 == 0 and state.level >= LEVEL_12:
        step, ids = "abcdef"[m.c % 6], (pick(known, m.b), pick(known, m.a))
        if m.a % 2:
            return MarkStep(ids[0], step, m.b % 2 == 0, (b"", b"[1,2]")[m.d % 2], "ann")
        return RerunSteps(ids, (step,)[: m.b % 4], m.d % 2 == 0, m.b % 5 == 0, m.c % 3)
    if m.a > 9 and m.c % 3 == 0:
        return PauseWorkflow(pick(known, m.b), m.d % 2 == 0)
    if m.a > 9:
        return CancelWorkflow(pick(known, m.b), "enough")
    if m.a > 6:
        return RetryWorkflow(pick(known, m.b), m.c > 3)
    undo = Callback(spec_of(m.d), queue_timeout_ms=(0, 900)[m.c % 2])
    first = StepPlan("a", spec_of(m.a), (b"1",), undo=undo if m.b % 2 else None)
    items = StepPlan(
        "b", spec_of(m.b), (b"", b""), (MAP_ITEM_REF,), (Edge(0, ENDS[m.c % 3]),),
        items=(b"[]", b"[1]", b"[1,2,3]")[m.d % 3], max_parallel=m.b % 3, awaited_counts=(1,),
        undo=undo if m.c % 2 else None,
        needs=(None, Needs(("a",)), Needs((), KeySet((JobKey("k", "v"),)), NOTES))[m.a % 3],
    )  # fmt: skip
    edges = Edge(0, ENDS[m.b % 3]), Edge(1, ENDS[m.d % 3], m.a % 2)
    last = StepPlan("c", spec_of(m.c), (b"", b""), (outcome_ref(1),), edges, m.b % 3, undo=undo)
    each = StepPlan("d", spec_of(m.d), (b"", b""), (MAP_ITEM_REF,), (Edge(2),), each=0)
    key = ("", "", "night")[m.c % 3]
    wait = Wait(("", "paid", "paid")[m.c % 3], (900, 5_000, 0)[m.d % 3] or 2_500 * (m.c % 3 == 0),
                takes=m.a % 4 == 0)  # fmt: skip
    pause = StepPlan("e", JobSpec("wait_for"), (b"",), (), (Edge(0, ENDS[m.d % 3]),), wait=wait)
    paid = Condition("", ("==", "!=", "<")[m.b % 3], m.b) if m.a % 2 else None  # type: ignore[arg-type]
    after = StepPlan("f", spec_of(m.c), (b"", b""), (4,), (Edge(4, when=paid),))
    steps = (first, items, last, each, pause, after)[: 3 + m.d % 4]
    if state.level >= LEVEL_13 and m.b % 2:
        steps = _with_fan_in(steps, m)
    if state.level >= LEVEL_14 and m.a == 6 and m.d % 2:
        return LimitFanOuts((None, 0, 3)[m.c % 3], is_full=m.c % 3 == 1)
    if state.level >= LEVEL_15 and m.a == 5 and m.d % 2:
        return TakeCurrentGraph(pick(known, m.b), steps)
    if state.level >= LEVEL_13 and m.a in (5, 6):
        ids = (pick(known, m.b), pick(known, m.c))
        if m.c % 3 == 1:
            return NameAwaitedEvent(ids[0], 4, "paid", "other")
        if m.c % 3 == 0:
            return EvictWorkflows(ids)
        return RerunWithGraph(ids, ("c",)[: m.c % 2], only_failed=m.c % 4 == 0, plans=steps)
    return SubmitWorkflow("flow", steps, key, key, m.b % 2, 700, (0, 0, 4_000)[m.d % 3])


def _with_fan_in(steps: tuple[StepPlan, ...], m: Move) -> tuple[StepPlan, ...]:
    """Adds a fan-out over the results of step b, a fan-in and a teardown."""
    at, spec, texts = len(steps), spec_of(m.b), (b"", b"")
    results = input_ref(at, ("list", "stream")[m.c % 2])
    return (
        *steps,
        StepPlan("g", spec, texts, (MAP_ITEM_REF,), (Edge(1),), each=1, max_parallel=1),
        StepPlan("h", spec, texts, (results,), (Edge(at, "ended"),), handles_failure=True),
        StepPlan("i", spec, (b"1",), (), (Edge(at + 1, "ended"),), teardown_of=(0,)[: m.c % 3]),
    )


def send_event(state: State, m: Move) -> c.Command:
    name, payload, ttl_ms = ("paid", "other")[m.a % 2], b"%d" % m.b, (0, 900, 60_000)[m.c % 3]
    if state.level < LEVEL_12 or m.d % 5 == 0:
        return SendEvent(name, payload, ttl_ms)
    if m.d % 5 == 1:
        return MakeRoomForEvent(name, len(payload))
    return PublishEvent(name, payload, ttl_ms, ("", "e1", "e2")[m.d % 3], m.b % 2, 2_000)
