"""Builds the payloads of a map step's items lazily, as their jobs are created.

The items stay in their source list, which is in the definition or in an earlier step's output.
`Step.items` holds only the next payloads, so a waiting item takes about as much memory as a job in
a block. Steps that began below level CORRECTIONS hold all payloads there.
"""

from __future__ import annotations

from itertools import pairwise

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.yielding_generators import Steps
from cluster.machine.feature_level_support import CORRECTIONS
from cluster.machine.jobs.ending.outcome_json_for_dependents import as_data
from cluster.machine.workflows.commands import ITEM, StepPlan
from cluster.machine.workflows.step_readiness import (
    StepError,
    check_nesting_depth,
    inputs_of,
    items_of,
    payload_parts,
    payloads_of,
)
from cluster.machine.workflows.table import Workflow

ITEMS_BYTES_MAX = 64 << 20
READ_AT_ONCE = 1_000
OUTPUT = b'"output":'  # the key in an outcome; inside a JSON string its quotes would be escaped
BETWEEN = b", \t\r\n"  # the characters that can separate two items
USUAL = (b",", b", ")  # common separators; other lists are several times slower to index

_decode = msgspec.json.Decoder(list[Raw]).decode


def lay_out(level: int, flow: Workflow, place: int) -> Steps[int]:
    """Prepare the items of a map step that starts, and return the total bytes of their payloads.
    Raises StepError."""
    plan, step = flow.plans[place], flow.steps[place]
    items = items_of(level, flow, plan)
    if level < CORRECTIONS:
        payloads = payloads_of(level, flow, plan, list(map(bytes, items)))
        size = _checked(sum(map(len, payloads)))
        step.items, step.total = payloads[::-1], len(payloads)
        return size
    yield
    inputs = inputs_of(level, flow, plan)
    parts = _constant_parts(plan, inputs)
    if len(parts) > 2 and items:
        payload_parts(plan, inputs, bytes(max(items, key=len)))  # Checks the largest payload.
    frame = tuple(map(b"".join, parts)) if items else ()
    around = len(items) * sum(map(len, frame))
    size = _checked(around + (len(frame) - 1) * sum(map(len, items)))
    for start in range(0, len(items), READ_AT_ONCE):
        yield
        some = items[start : start + READ_AT_ONCE]
        check_nesting_depth(plan, (bytes(item).join(frame) for item in some))
    step.total = len(items)
    if items:
        step.unread, step.frame = len(items), frame
        step.cuts = (yield from _cuts(flow, plan, items))[::-1]
    return size


def _checked(size: int) -> int:
    if size > ITEMS_BYTES_MAX:
        raise StepError(f"its items have {size} bytes; {ITEMS_BYTES_MAX} are allowed")
    return size


def _constant_parts(plan: StepPlan, inputs: dict[int, bytes]) -> list[list[bytes]]:
    """Return the constant parts of the payload, before, between and after the uses of the item."""
    ends = [-1, *(at for at, place in enumerate(plan.inputs) if place == ITEM), len(plan.inputs)]
    parts = [
        replace(plan, texts=plan.texts[before + 1 : at + 1], inputs=plan.inputs[before + 1 : at])
        for before, at in pairwise(ends)
    ]
    return [payload_parts(part, inputs) for part in parts]


def _text(flow: Workflow, plan: StepPlan) -> bytes:
    """Return the JSON text that contains the list of items."""
    return plan.items if plan.each is None else flow.steps[plan.each].outcome


def _cuts(flow: Workflow, plan: StepPlan, items: list[Raw]) -> Steps[list[int]]:
    """Return the offsets of the list's start and of the end of each chunk of READ_AT_ONCE items."""
    text = _text(flow, plan)
    at = text.index(b"[", 0 if plan.each is None else text.index(OUTPUT)) + 1
    cuts = [at]
    usual = next((b for b in USUAL if text.startswith(b.join(items), at)), None)
    for start in range(0, len(items), READ_AT_ONCE):
        yield
        some = items[start : start + READ_AT_ONCE]
        if usual is not None:
            at += sum(map(len, some)) + (len(some) - (not start)) * len(usual)
        else:
            for item in some:
                at = text.index(item, at) + len(item)
        cuts.append(at)
    return cuts


def take_payloads(level: int, flow: Workflow, place: int, count: int) -> list[bytes]:
    """Remove the next `count` items from the step and return their payloads."""
    step = flow.steps[place]
    while len(step.items) < count and step.unread:
        _read(level, flow, place)
    payloads = step.items[: -count - 1 : -1]
    del step.items[-count:]
    return payloads


def _read(level: int, flow: Workflow, place: int) -> None:
    """Decode the next chunk of items, and queue their payloads after the existing ones."""
    plan, step = flow.plans[place], flow.steps[place]
    text = _text(flow, plan)[step.cuts.pop() : step.cuts[-1]].strip(BETWEEN)
    items = _decode(b"[%b]" % (text if plan.each is None else as_data(level, text)))
    step.items = [bytes(item).join(step.frame) for item in reversed(items)] + step.items
    step.unread -= len(items)
    if not step.unread:
        step.frame, step.cuts = (), []


def copy_unread_items(level: int, flow: Workflow, place: int, *, of_all: bool = False) -> None:
    """Copy the unread items out of a step's output before that output is discarded. Unless `of_all`
    is set, map steps that have ended and depend on the step are left out, because they restart."""
    for later, plan in enumerate(flow.plans):
        step = flow.steps[later]
        if plan.each != place:
            continue
        if not of_all and step.is_over and any(e.step == place for e in plan.after):
            continue
        while step.unread:
            _read(level, flow, later)
