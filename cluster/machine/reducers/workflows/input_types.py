"""Passes the types of results on to the steps that receive them, from level 19 on.

A step's `type_texts` describe its payload with a gap for each input, as its `texts` are the payload
with a gap for each input. Filling the gaps gives the types of the payload. Descriptions are JSON
text: see `quorate/wire/parsing/value_types.py`.

Invariant: a job whose inputs are all plain JSON gets no types, so any worker may run it.
"""

from collections.abc import Sequence

from msgspec import DecodeError, Raw, json

from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import split_outcome
from cluster.machine.reducers.workflows.step_readiness import StepStartError
from cluster.machine.state import State
from cluster.machine.stored.workflows.rows import (
    MAP_ITEM_REF,
    REFS_WITHOUT_STEP,
    Step,
    StepPlan,
    Workflow,
    parse_ref,
)
from cluster.machine.stored.workflows.tables.item_results import ResultPage, types_by_index
from quorate.wire.parsing.value_types import types_from_event, types_of_outcome, types_with_inputs

TYPES_BYTES_MAX = 1 << 20  # of one payload, or of a map step's distinct payloads
PLAIN = "null"  # the description of plain JSON

_decode_array = json.Decoder(tuple[str, list[Raw]]).decode


def types_of_inputs(state: State, flow: Workflow, plan: StepPlan) -> str:
    """Return the description of a step's payload, or "" for plain JSON. Raises StepStartError."""
    inputs = _inputs(state, flow, plan)
    return _filled(plan, inputs) if any(inputs.values()) else ""


def keep_item_types(state: State, flow: Workflow, step_index: int, count: int) -> None:
    """Store the types of a starting map step's `count` payloads, because its sources may be reset
    before its last job is created. Raises StepStartError."""
    plan = flow.plans[step_index]
    step = flow.steps[step_index]
    inputs = _inputs(state, flow, plan)
    items = _items(state, flow, plan, count) if MAP_ITEM_REF in inputs else []
    if not (any(inputs.values()) or any(items)):
        return
    numbers = {each: number for number, each in enumerate(dict.fromkeys(items or [""]))}
    item_types = []
    size = 0
    for item in numbers:
        is_typed = item or any(inputs.values())
        item_types.append(_filled(plan, inputs | {MAP_ITEM_REF: item}) if is_typed else "")
        size += len(item_types[-1])
        _check_size(size)
    step.item_types = item_types
    if len(numbers) > 1:
        step.item_type_numbers = [numbers[each] for each in items]


def types_of_item(step: Step, index: int) -> str:
    """Return the description of an item's payload, or "" for plain JSON."""
    if step.item_type_numbers:
        return step.item_types[step.item_type_numbers[index]]
    return step.item_types[0] if step.item_types else ""


def types_of_job(state: State, flow: Workflow, plan: StepPlan, description: str, own: str) -> str:
    """Return the types of a step's job. If only events have types, any worker may run it."""
    if own or _has_typed_result(state, flow, plan):
        return types_with_inputs(description, own)
    return types_from_event(description)


def _has_typed_result(state: State, flow: Workflow, plan: StepPlan) -> bool:
    """The sources of a map step may have been reset, so each one counts unless it is a wait."""
    for ref in plan.inputs:
        source = plan.each if ref == MAP_ITEM_REF else parse_ref(ref)[0]
        is_result = source is not None and flow.plans[source].wait is None
        if is_result and (plan.is_group or _input(state, flow, ref)):
            return True
    return False


def _inputs(state: State, flow: Workflow, plan: StepPlan) -> dict[int, str]:
    if not plan.type_texts:
        return {}
    return {ref: _input(state, flow, ref) for ref in dict.fromkeys(plan.inputs)}


def _input(state: State, flow: Workflow, ref: int) -> str:
    if ref in REFS_WITHOUT_STEP:
        return ""
    source, form = parse_ref(ref)
    if form == "stream":  # The reader fetches the types. This keeps the job from older workers.
        return PLAIN if any(page.types for page in _pages(state, flow, source)) else ""
    if form == "list":
        items = _results(state, flow, source)
        return f'["list",[{",".join(_entries(items))}]]' if items else ""
    types = split_outcome(bytes(flow.steps[source].outcome))[1]
    return types_of_outcome(types) if types and form == "outcome" else types


def _pages(state: State, flow: Workflow, source: int) -> list[ResultPage]:
    blocks = state.tables.workflows.results.blocks(flow.id, flow.plans[source].id)
    return [page for pages in blocks.values() for page in pages]


def _results(state: State, flow: Workflow, source: int) -> list[str]:
    """Return the types of a map step's results in item order, or nothing if all are plain."""
    pages = _pages(state, flow, source)
    if not any(page.types for page in pages):
        return []
    return [types for _, types in sorted(types_by_index(pages).items())]


def _items(state: State, flow: Workflow, plan: StepPlan, count: int) -> list[str]:
    """Return the types of each item, or one entry for all items, or nothing if all are plain."""
    if plan.each is None:
        return []
    if flow.plans[plan.each].is_group:
        return _results(state, flow, plan.each)
    types = split_outcome(bytes(flow.steps[plan.each].outcome))[1]
    try:
        entries = [bytes(each).decode() for each in _decode_array(types)[1]]
        items = [entries[int(each)] if each.isdecimal() else each for each in entries]
    except DecodeError, RecursionError, IndexError, ValueError:  # No types, or none of a list.
        return []
    if len(items) not in (1, count):
        return []
    return ["" if each == PLAIN else each for each in items]


def _entries(items: Sequence[str]) -> list[str]:
    """An item with the types of an earlier item refers to that item's position."""
    first_positions: dict[str, int] = {}
    entries = []
    for position, types in enumerate(items):
        first = first_positions.setdefault(types, position)
        entries.append((types or PLAIN) if first == position else str(first))
    return entries[:1] if len(first_positions) == 1 else entries


def _filled(plan: StepPlan, inputs: dict[int, str]) -> str:
    parts = [plan.type_texts[0]]
    for ref, text in zip(plan.inputs, plan.type_texts[1:], strict=True):
        parts += (inputs[ref] or PLAIN, text)
    _check_size(sum(map(len, parts)))
    return "".join(parts)


def _check_size(size: int) -> None:
    if size > TYPES_BYTES_MAX:
        raise StepStartError(
            "the results that it receives have too many parts of different types: name their "
            "types in the return annotations of the earlier steps"
        )
