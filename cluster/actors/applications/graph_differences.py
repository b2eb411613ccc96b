"""Compares a workflow's run with the graph that a version of an application declares.

Both sides are reduced to a `StepCode` for each step, from plans that the same function has built.
"""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.workflows.outline import outline_of
from cluster.machine.stored.applications.rows import StepCode
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from quorate.wire.parsing.encoded_attributes import split_traceparent

NAMES_CHARACTERS_MAX = 100

Graph = Mapping[str, StepCode]
Decrypt = Callable[[bytes], bytes]


def digest_of(value: object) -> str:
    return blake2b(msgspec.json.encode(value, order="sorted"), digest_size=8).hexdigest()


def json_digest(text: bytes) -> str:
    """Return a digest that ignores spaces and the order of fields, which a template changes."""
    from quorate.wire.template_digest import content_digest

    try:
        return content_digest(text)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return digest_of(text)


def step_code(
    plans: Sequence[StepPlan], plan: StepPlan, decrypt: Decrypt, *, is_fixed: bool
) -> StepCode:
    """Return what decides a step's result. Its payload counts only if the code fixes it."""
    outline = outline_of(plans, plan)
    edges = sorted((plans[edge.step].id, edge.at_least, str(edge.when)) for edge in plan.after)
    setups = plan.teardown_of and sorted(plans[index].id for index in plan.teardown_of)
    conditions = (
        [edge[1:] for edge in edges if edge[1:] != (0, "None")],
        plan.join,
        setups,
        plan.is_group,
        plan.is_whole,
        plan.wait is None,
    )
    payload = ""
    if is_fixed:
        texts = (b"null".join(plan.texts) if plan.has_job else b"", plan.items)
        plain = (split_traceparent(escape_plaintext(decrypt(text)))[0] for text in texts)
        # The run of a tenant has the tenant's prefix on its events, and shared code has none.
        prefix = f"{prefix_owner(plan.spec.queue)}."
        wait = plan.wait and replace(plan.wait, event=plan.wait.event.removeprefix(prefix))
        payload = digest_of((*map(json_digest, plain), wait))
    return StepCode(outline.task, outline.inputs, outline.after, digest_of(conditions), payload)


class Differences(NamedTuple):
    """How a run differs from a graph: the run's steps by index, and the steps that it lacks."""

    changed: dict[int, str]
    added: list[str]

    def __bool__(self) -> bool:
        return bool(self.changed or self.added)

    def in_unfinished_steps(self, flow: Workflow) -> str:
        """Describe the first changed step that has not ended, or return ""."""
        texts = (text for index, text in self.changed.items() if not flow.steps[index].is_over)
        return next(texts, "")

    def in_rest_of(self, flow: Workflow, graph: Graph) -> str:
        """Describe the first difference in the part of the run that is still to come, or return
        "". A new step does not count if it only leads to a step that has ended."""
        if (text := self.in_unfinished_steps(flow)) or not self.added:
            return text
        pairs = zip(flow.plans, flow.steps, strict=True)
        past = _with_ancestors(graph, [plan.id for plan, step in pairs if step.is_over])
        return next(
            (f"the code has a new step {each}" for each in self.added if each not in past), ""
        )


def _with_ancestors(graph: Graph, step_ids: list[str]) -> Container[str]:
    found = set[str]()
    while step_ids:
        if (step_id := step_ids.pop()) in graph and step_id not in found:
            found.add(step_id)
            step_ids += [parent for parent, _ in graph[step_id].after]
    return found


def without_payloads(graph: Graph) -> dict[str, StepCode]:
    return {step_id: replace(code, payload="") for step_id, code in graph.items()}


def compare(plans: Sequence[StepPlan], graph: Graph, decrypt: Decrypt) -> Differences:
    ids = {plan.id for plan in plans}
    changed = dict(_changed_steps(plans, graph, decrypt))
    return Differences(changed, [step_id for step_id in graph if step_id not in ids])


def _changed_steps(
    plans: Sequence[StepPlan], graph: Graph, decrypt: Decrypt
) -> Iterator[tuple[int, str]]:
    for index, plan in enumerate(plans):
        if (code := graph.get(plan.id)) is None:
            yield index, f"the code has no step {plan.id}"
        elif (run := step_code(plans, plan, decrypt, is_fixed=bool(code.payload))) != code:
            yield index, describe_change(plan.id, run, code, "in the run", "in the code")


def expects_other_inputs(graph: Graph, plans: Sequence[StepPlan], plan: StepPlan) -> bool:
    """Return whether the code's function of a step would misread what the run passes to it."""
    code, run = graph.get(plan.id), outline_of(plans, plan)
    return code is not None and code.task == run.task and code.inputs != run.inputs


def describe_change(step_id: str, old: StepCode, new: StepCode, then: str, now: str) -> str:
    """Describe how a step has changed. `then` and `now` name the two sides, as in "in the run"."""
    aspects = (
        ("runs", [old.task], [new.task]),
        ("follows", _edges(old), _edges(new)),
        ("receives", old.inputs, new.inputs),
    )
    for verb, before, after in aspects:
        if before != after:
            return f"step {step_id} {verb} {_names(before)} {then}, and {_names(after)} {now}"
    part = "other conditions" if old.conditions != new.conditions else "another payload"
    return f"step {step_id} has {part} {now}"


def _edges(code: StepCode) -> list[str]:
    return [step if on == "success" else f"{step} ({on})" for step, on in code.after]


def _names(names: Sequence[str]) -> str:
    return ", ".join(names)[:NAMES_CHARACTERS_MAX] or "nothing"
