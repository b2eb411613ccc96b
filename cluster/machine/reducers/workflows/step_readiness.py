"""Pure functions that decide whether a step starts, waits or is skipped, and build its payload."""

from collections.abc import Iterable, Mapping
from enum import IntEnum

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from cluster.machine.feature_level_support import LEVEL_7, LEVEL_9, LEVEL_12
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    escape_for_payload,
    split_outcome,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.dag_index import Graph
from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.output_conditions import STORED_KEY, UNEVALUABLE_PREFIX
from cluster.machine.stored.workflows.rows import (
    FAILURES_REF,
    MAP_ITEM_REF,
    REFS_WITHOUT_STEP,
    WAITING,
    Edge,
    Step,
    StepPlan,
    Workflow,
    parse_ref,
)
from cluster.machine.stored.workflows.tables.item_results import (
    STEP_BYTES_MAX,
    ResultPage,
    read_block,
)
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep

PAYLOAD_BYTES_MAX = 4 << 20  # limit of a payload that contains outputs
ITEMS_MAX = 100_000
UNCHECKED_BRACKETS_MAX = 100
TOO_LARGE = (
    "its output is so large that only a store has it. Return less, or put a step between them that "
    "looks into it"
)
# Inside a JSON string, the quotes would be escaped.
_STORED_OUTPUT = b'"output":{"%b":' % STORED_KEY.encode()

_decode_items = msgspec.json.Decoder(list[Raw]).decode


class _Output(Struct):
    output: Raw = Raw(b"null")


_decode_output = msgspec.json.Decoder(_Output).decode


class StepVerdict(IntEnum):
    WAIT = 0
    START = 1
    SKIP = 2


class StepStartError(Exception):
    """A step cannot start as it was defined. The message becomes its failure reason."""


def step_verdict(flow: Workflow, plan: StepPlan) -> tuple[StepVerdict, str]:
    """Decide from its dependencies whether a waiting step starts, keeps waiting or is skipped. Also
    return the first cause of a skip. Raises StepStartError if a condition cannot be evaluated."""
    needed = plan.join or len(plan.after)
    fulfilled, waiting, cause = 0, 0, ""
    for edge in plan.after:
        step = flow.steps[edge.step]
        # This runs for every edge whenever a dependency ends, so ordinary edges need no call.
        if not edge.at_least:
            if step.state < lifecycle.COMPLETED:
                waiting += 1
                continue
            if step.state == lifecycle.COMPLETED and edge.on != "failure" and edge.when is None:
                fulfilled += 1
                continue
        if (
            edge.when is not None
            and _ended_as_required(edge, step)
            and f"{UNEVALUABLE_PREFIX}{edge.when}" in step.unmet
        ):
            message = (
                f"nobody can tell whether step {flow.plans[edge.step].id} returned {edge.when}"
            )
            raise StepStartError(f"{message}: {TOO_LARGE}")
        if is_fulfilled(edge, step):
            fulfilled += 1
        elif not step.is_over:
            waiting += 1
        elif not cause:
            cause = _skip_reason(flow.plans[edge.step].id, step, edge)
    if fulfilled >= needed:
        return StepVerdict.START, ""
    return (StepVerdict.WAIT, "") if fulfilled + waiting >= needed else (StepVerdict.SKIP, cause)


def judge_with_nesting(
    level: int, flow: Workflow, graph: Graph, step_index: int
) -> tuple[StepVerdict, str]:
    """Decide whether a waiting step starts, keeps waiting or is skipped, from feature level 9
    on. In addition to `step_verdict`, a nested workflow is skipped as a whole, and a map step waits
    for its list."""
    for entry in graph.entries.get(step_index, ()):
        entry_step = flow.steps[entry]
        # A wait that started and then lost a race is skipped, too, but its workflow goes on.
        if entry_step.state == lifecycle.SKIPPED and not (
            entry_step.started_ms and level >= LEVEL_12
        ):
            return StepVerdict.SKIP, entry_step.reason
    plan = flow.plans[step_index]
    verdict, cause = step_verdict(flow, plan)
    if verdict is not StepVerdict.START or plan.each is None:
        return verdict, cause
    source = flow.steps[plan.each]
    if source.state == lifecycle.COMPLETED:
        return verdict, cause
    if not source.is_over:
        return StepVerdict.WAIT, ""
    return StepVerdict.SKIP, _skip_reason(flow.plans[plan.each].id, source, Edge(plan.each))


def is_fulfilled(edge: Edge, step: Step) -> bool:
    if edge.at_least:
        if step.marked:
            return step.state == lifecycle.COMPLETED
        return step.completed >= edge.at_least and not step.runs_again
    return _ended_as_required(edge, step) and (
        edge.when is None or str(edge.when) not in step.unmet
    )


def _ended_as_required(edge: Edge, step: Step) -> bool:
    if edge.on == "success":
        return step.state == lifecycle.COMPLETED
    if edge.on == "failure":
        return step.state in (lifecycle.FAILED, lifecycle.CANCELLED)
    return step.is_over


def _skip_reason(step_id: str, step: Step, edge: Edge) -> str:
    if step.state == lifecycle.SKIPPED:
        return step.reason
    if edge.when is not None and _ended_as_required(edge, step):
        return f"step {step_id} did not return {edge.when}"
    text = f"step {step_id} {lifecycle.STATUS[step.state]}"
    return f"{text}: {step.reason}" if step.reason else text


def inputs_of(state: State, flow: Workflow, plan: StepPlan) -> dict[int, bytes]:
    """Return the JSON text of each input from another step, reading repeated inputs once."""
    input_refs = sorted(set(plan.inputs) - REFS_WITHOUT_STEP)
    lists = [step for step, form in map(parse_ref, input_refs) if form == "list"]
    if lists and (size := sum(flow.steps[n].output_bytes for n in lists)) > PAYLOAD_BYTES_MAX:
        raise StepStartError(
            f"the item results that it receives as a list have {size} bytes, and "
            f"{PAYLOAD_BYTES_MAX} are allowed: receive them as a stream (Results[...] in Python)"
        )
    return {
        input_ref: escape_for_payload(state.level, _input_json(state, flow, input_ref))
        for input_ref in input_refs
    }


def payload_parts(plan: StepPlan, inputs: Mapping[int, bytes], item: bytes = b"") -> list[bytes]:
    """Return the pieces of a payload. The size is checked before they are joined, because a step
    may repeat a large output thousands of times. Raises StepStartError."""
    parts = [plan.texts[0]]
    for input_ref, text in zip(plan.inputs, plan.texts[1:], strict=True):
        parts += (item if input_ref == MAP_ITEM_REF else inputs[input_ref], text)
    if plan.inputs and (size := sum(map(len, parts))) > PAYLOAD_BYTES_MAX:
        raise StepStartError(
            f"the outputs that it is given have {size} bytes; {PAYLOAD_BYTES_MAX} are "
            "allowed: return references to large results"
        )
    return parts


def payload_of(
    state: State, flow: Workflow, plan: StepPlan, item: bytes = b"", *, failures: bytes = b"{}"
) -> bytes:
    """Build the payload of a step's job. `failures` is for a failure handler. Raises
    StepStartError."""
    if not plan.inputs:
        return plan.texts[0]
    inputs = inputs_of(state, flow, plan) | {FAILURES_REF: failures}
    return b"".join(payload_parts(plan, inputs, item))


def payloads_of(state: State, flow: Workflow, plan: StepPlan, items: list[bytes]) -> list[bytes]:
    """Build the payload for each item. The constant parts are built once, because there may be
    100,000 items. Raises StepStartError."""
    if plan.inputs.count(MAP_ITEM_REF) != 1:
        return [payload_of(state, flow, plan, item) for item in items]
    at = plan.inputs.index(MAP_ITEM_REF)
    prefix_plan = replace(plan, texts=plan.texts[: at + 1], inputs=plan.inputs[:at])
    prefix = payload_of(state, flow, prefix_plan)
    rest = plan.inputs[at + 1 :]
    suffix = payload_of(state, flow, replace(plan, texts=plan.texts[at + 1 :], inputs=rest))
    return [prefix + item + suffix for item in items] if prefix or suffix else items


def check_nesting_depth(plan: StepPlan, payloads: Iterable[bytes]) -> None:
    """Raise StepStartError if a payload is nested too deeply for some decoders.

    Outputs of jobs are within the nesting limit already, so a few more levels around them do no
    harm. But nested workflows add up their levels.
    """
    brackets = sum(text.count(b"[") + text.count(b"{") for text in plan.texts)
    if brackets > (0 if plan.is_whole else UNCHECKED_BRACKETS_MAX) and any(
        map(is_too_deep, payloads)
    ):
        raise StepStartError(
            f"what it is given is nested too deeply: {NESTED_MAX} levels are allowed"
        )


def _input_json(state: State, flow: Workflow, input_ref: int) -> bytes:
    """Return the output or outcome that an input refers to, or the progress of an unfinished
    step."""
    step_index, form = parse_ref(input_ref)
    level, step = state.level, flow.steps[step_index]
    if form in ("list", "stream"):
        return _item_results_json(state, flow, step_index, form)
    is_unfinished = level >= LEVEL_9 and not step.is_over
    outcome = outcome_so_far(level, flow, step_index) if is_unfinished else bytes(step.outcome)
    if input_ref < 0:
        return split_outcome(outcome)[0] or b"null"
    return bytes(_decode_output(outcome).output) if outcome else b"null"


def why_outputs_are_lost(state: State, flow: Workflow, step_index: int) -> str:
    """Return why the workflow lacks the output of a completed item of this step, or ""."""
    step, step_id = flow.steps[step_index], flow.plans[step_index].id
    if step.marked and not step.completed:  # An empty list would look like success.
        return f"step {step_id} was marked before any of its items completed: rerun that step"
    if step.output_bytes > STEP_BYTES_MAX:
        return (
            f"the item results of step {step_id} have over {STEP_BYTES_MAX} bytes: return "
            "references to large results"
        )
    kept = state.tables.workflows.results.count(flow.id, step_id) if step.output_bytes else 0
    if kept != step.completed:
        return f"the workflow has not kept the item results of step {step_id}: rerun that step"
    return ""


def result_blocks(state: State, flow: Workflow, step_index: int) -> dict[int, list[ResultPage]]:
    """Return the blocks with all outputs of a map step's items. Raises StepStartError."""
    if why := why_outputs_are_lost(state, flow, step_index):
        raise StepStartError(why)
    return state.tables.workflows.results.blocks(flow.id, flow.plans[step_index].id)


def _item_results_json(state: State, flow: Workflow, step_index: int, form: str) -> bytes:
    """Return the outputs of the completed items, or the address from which to stream them. A step
    that never got its items gives null, because an empty list would look like success."""
    step = flow.steps[step_index]
    if step.state == lifecycle.SKIPPED or not (step.total or step.state == lifecycle.COMPLETED):
        return b"null"
    blocks = result_blocks(state, flow, step_index)
    if form == "stream":
        address = {"workflow_id": str(flow.id), "step": flow.plans[step_index].id}
        counts = {"reruns": flow.reruns.get(step_index, 0), "count": step.completed}
        return msgspec.json.encode(address | counts)
    state.tables.warm.size += step.output_bytes
    parts = (b",".join([each[2] for each in read_block(blocks[n])]) for n in sorted(blocks))
    return b"[%b]" % b",".join(parts)


def output_of(step: Step) -> bytes:
    return bytes(_decode_output(bytes(step.outcome)).output) if step.outcome else b"null"


def items_of(level: int, flow: Workflow, plan: StepPlan) -> list[Raw]:
    """Return the items that a map step runs for. Raises StepStartError."""
    outcome = bytes(flow.steps[plan.each].outcome) if plan.each is not None else b""
    try:
        items = _decode_items(_decode_output(outcome).output if outcome else plan.items or b"null")
    except msgspec.DecodeError, RecursionError:
        assert plan.each is not None
        source = flow.plans[plan.each].id
        if level >= LEVEL_7 and _STORED_OUTPUT in outcome:
            message = f"nobody can go through what step {source} returned: {TOO_LARGE}"
            raise StepStartError(message) from None
        raise StepStartError(f"the output of step {source} is no list to go through") from None
    if len(items) > ITEMS_MAX:
        raise StepStartError(f"{len(items)} items are too many: {ITEMS_MAX} are allowed")
    return items


# -- map output and interim outcome ----------------------------------------------------------------
# Builds the output of a map step, and the interim outcome of a step that has not ended.

NULL = msgspec.Raw(b"null")


def map_step_output(level: int, flow: Workflow, step_index: int, failed: int) -> msgspec.Raw:
    """Return a map step's output: item counts, the first errors, and the tag of its jobs."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    counts = {"total": step.total, "completed": step.completed, "failed": failed}
    errors = [{"job_id": str(job_id), "error": text} for job_id, text in step.errors]
    results = {"tag": results_tag(flow, plan)} if level >= LEVEL_7 else {}
    return msgspec.Raw(msgspec.json.encode({**counts, "errors": errors, **results}))


def outcome_so_far(level: int, flow: Workflow, step_index: int) -> bytes:
    """Return a step's interim outcome, for a later step that starts before this one ends."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    output = NULL
    if plan.is_group and step.state != WAITING:
        failed = step.total - step.completed - step.open - step.unstarted_items
        output = map_step_output(level, flow, step_index, failed)
    status = "waiting" if step.state == WAITING else lifecycle.STATUS[step.state]
    job_id = str(step.job_id) if step.job_id else ""
    name = plan.spec.name if job_id else plan.id
    return encode_outcome(
        JobEnd(
            id=job_id,
            name=name,
            status=status,
            attempt=0,
            error_type=None,
            error_message=None,
            output=output,
        )
    )
