"""A reference model that computes a workflow's outcome from its definition and its failing jobs.

Steps have the format of the API, so nested workflows appear as users write them, and not as the
state machine represents them.
"""

import random
from typing import Any

from msgspec import json

from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.settings import Settings
from quorate.wire.workflow_graphs import FailureRule
from quorate.wire.workflows import WorkflowRequest

Step = dict[str, Any]
Ends = dict[str, str]  # completed, failed or skipped, by the step's full name

FITS = {"success": ("completed",), "failure": ("failed",),
        "ended": ("completed", "failed", "skipped")}  # fmt: skip


def random_steps(rng: random.Random, depth: int = 0) -> list[Step]:
    steps: list[Step] = []
    for place in range(rng.randint(1, 7 - 2 * depth)):
        earlier = rng.sample(range(place), rng.randint(0, min(place, 3)))
        after = [{"step": f"s{n}", "on": rng.choice(("success", *FITS))} for n in earlier]
        step: Step = {"id": f"s{place}", "after": after, "join": "all"}
        if after and rng.random() < 0.3:
            step["join"] = rng.randint(1, len(after))
        if any(edge["on"] != "success" for edge in after) and (chance := rng.random()) < 0.8:
            step["handles_failure"] = chance < 0.5
        kind = rng.random()
        if kind < 0.2 and depth < 2:
            step["workflow"] = random_steps(rng, depth + 1)
        else:
            step |= {"name": "work", "max_retries": 0}
            if rng.random() < 0.7:
                step["payload"] = 1  # otherwise the step receives the outcomes of `after`
            if kind < 0.4:
                step |= {"each": list(range(rng.randint(0, 3))), "max_parallel": rng.randint(1, 3)}
            if rng.random() < 0.4:
                step["undo"] = {"name": "undo"}
        steps.append(step)
    return steps


def plans(steps: list[Step], rule: FailureRule | None = None) -> tuple[StepPlan, ...]:
    request = json.decode(json.encode({"name": "flow", "steps": steps}), type=WorkflowRequest)
    request.failure_rule = rule
    return run_to_end(build_step_plans(request, Settings()))


def ends_of(steps: list[Step], fails: set[str], prefix: str = "", begins: bool = True) -> Ends:
    """Returns how each step ends if the jobs of the steps in `fails` fail."""
    ends: Ends = {}
    for step in steps:
        name = prefix + step["id"]
        fitting = [
            edge for edge in step["after"] if ends[prefix + edge["step"]] in FITS[edge["on"]]
        ]
        needed = len(step["after"]) if step["join"] == "all" else step["join"]
        runs = begins and len(fitting) >= needed
        if "workflow" in step:
            inner = ends_of(step["workflow"], fails, f"{name}.", runs)
            ends |= inner
            ends[name] = end_of(step["workflow"], inner, f"{name}.")
        elif not runs:
            ends[name] = "skipped"
        else:
            ends[name] = "failed" if name in fails and step.get("each") != [] else "completed"
    return ends


def end_of(steps: list[Step], ends: Ends, prefix: str = "") -> str:
    """Returns a workflow's outcome from those of its steps. An unhandled failure fails it."""
    own = [ends[prefix + step["id"]] for step in steps]
    if all(end == "skipped" for end in own):
        return "skipped"
    failed = [step["id"] for step in steps if ends[prefix + step["id"]] == "failed"]
    return "failed" if any(is_missed(steps, ends, prefix, each) for each in failed) else "completed"


def is_missed(steps: list[Step], ends: Ends, prefix: str, step_id: str) -> bool:
    """Returns whether this step did not complete and no other step made up for that."""
    end = ends[prefix + step_id]
    if end == "completed":
        return False
    followers = [
        ("handles" if handles(step, edge) else edge["on"], step["id"], ends[prefix + step["id"]])
        for step in steps for edge in step["after"] if edge["step"] == step_id
    ]  # fmt: skip
    if end == "failed" and any(
        on == "handles" and became != "skipped" and not is_missed(steps, ends, prefix, later)
        for on, later, became in followers
    ):
        return False
    for step in steps:
        needs_it = any(
            edge["step"] == step_id and edge["on"] != "failure" and not handles(step, edge)
            for edge in step["after"]
        )
        has_run = ends[prefix + step["id"]] != "skipped"
        accepts_failures = step.get("handles_failure", False)
        if needs_it and has_run and not has_enough(steps, ends, prefix, step, accepts_failures):
            return True
    wanted = [(later, became) for on, later, became in followers if on == "success"]
    return not wanted or any(
        became == "skipped" and is_missed(steps, ends, prefix, later) for later, became in wanted
    )


def has_enough(
    steps: list[Step], ends: Ends, prefix: str, step: Step, accepts_failures: bool
) -> bool:
    """Returns whether the step's join is satisfied by work, as opposed to notifications."""
    count = 0
    for edge in step["after"]:
        end = ends[prefix + edge["step"]]
        (earlier,) = (each for each in steps if each["id"] == edge["step"])
        if end == "completed":
            counts = has_enough(steps, ends, prefix, earlier, earlier.get("handles_failure", True))
        else:
            counts = accepts_failures
        count += counts and end in FITS[edge["on"]]
    return count >= (len(step["after"]) if step["join"] == "all" else step["join"])


def handles(step: Step, edge: Step) -> bool:
    return edge["on"] != "success" and step.get("handles_failure", False)
