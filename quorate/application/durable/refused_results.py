"""Stops a job whose step has had its effect, but whose result cannot be saved as it is.

Failing the step would start handlers and undos for work that has succeeded. So the attempt saves a
`RefusedResult`, then the result's JSON if the cluster takes it, and stops the job. Every replay
stops at that record too, until the code reads the JSON as the original value, or needs no result,
or an operator accepts the loss.

The record is saved as a step, not as a decision. A worker that does not know it therefore finds
saved work that its code does not reach, and also stops.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from types import NoneType
from typing import TYPE_CHECKING, Any

from msgspec import Raw, json

from ...clients import payloads
from ...clients.values.codec import Codec
from ...clients.values.comparison import SCALARS
from ...errors import PayloadInvalid, QuorateError
from ...wire.durable import StepView, decision_name, size_fault
from ...wire.durable_values import ADDED, REFUSED_RESULT, RefusedResult
from . import step_names as names
from .step_result_encoding import StepRefused, result_decoder
from .step_store_interface import DurableRequest

if TYPE_CHECKING:
    from .function_attempt import Function
    from .open_call import OpenCall

ANNOTATION_CHARS_MAX = 300
COLLECTIONS = (list, tuple, set, frozenset)
ACCEPT = "`quorate jobs retry ID --accept-changes`"


def refusal_of(step: OpenCall, value: Any, error: StepRefused) -> tuple[RefusedResult, bytes]:
    """Returns the record for a refused value, and the JSON that can be saved of it, or b""."""
    assert step.codec is not None
    try:
        text, lost = step.codec.preserve(value, payloads.encode_result(value))
    except (TypeError, ValueError, QuorateError):
        return lost_result(step.key, error), b""
    if lost is None:  # The cluster has refused the JSON.
        return lost_result(step.key, error), b""
    if fault := size_fault(len(text)):
        return lost_result(step.key, StepRefused(fault)), b""
    layout = _layout(value) if _needs_only_annotation(value) else ""
    if layout and layout != _layout_of_copy(step.codec, text):
        annotation = _annotation_for(value)[:ANNOTATION_CHARS_MAX]
        advice = f"Annotate the step's function with `-> {annotation}`, and the job continues"
    else:
        layout, advice = "", lost.fix
    place = f" at `${lost.path}`" if lost.path else ""
    problem = (
        f"The step {names.format_key(step.key)!r} has run, but its result{place} {lost.problem}. "
        f"{advice}. To continue with what the annotation makes of the saved JSON, use {ACCEPT}."
    )
    return RefusedResult(json.decode(step.key), problem, layout=layout), text


def lost_result(key: bytes, error: StepRefused) -> RefusedResult:
    """Returns the record for a value of which nothing can be saved."""
    problem = (
        f"The step {names.format_key(key)!r} has run, but its result is lost: "
        f"{str(error).rstrip('.')}. If the function needs no result, annotate the step's function "
        f"with `-> None`, and the job continues. Otherwise fix the step, and use {ACCEPT} to run "
        "it again with the same idempotency key."
    )
    return RefusedResult(json.decode(key), problem, is_lost=True)


async def save(function: Function, refusal: RefusedResult, began: int) -> None:
    key = names.read(refusal.of)
    name, value = decision_name(key, REFUSED_RESULT), Raw(json.encode(refusal))
    answer = await function.send_move(
        DurableRequest("completed", name, value, began, is_shown=True)
    )
    record = StepView(json.decode(name), "step", "completed", answer.number, began)
    function.journal.refusals[key] = record, refusal


async def require_usable(function: Function, step: OpenCall) -> None:
    """Stops the job if the step's result was refused, and this code cannot continue with it."""
    journal, codec = function.journal, step.codec
    if codec is None or (found := journal.refusals.get(step.key)) is None:
        return
    record, refusal = found
    saved = journal.saved.get(step.key)
    if refusal.is_lost:
        step.is_done_without_result = codec.kind in (None, NoneType)
        is_usable = step.is_done_without_result
    elif saved is not None and saved.status == "completed":
        is_usable = refusal.layout == _layout_of_copy(codec, bytes(saved.result))
    else:
        return  # The result was never saved, or a retry has dropped it.
    if not (is_usable or journal.is_accepted(record)):
        await function.stop_after_running_steps(refusal.problem)
    if not step.is_done_without_result:  # Otherwise the step's own record settles the refusal.
        settled = function.decisions.add(ADDED, decision_name(step.key, REFUSED_RESULT))
        settled.settles = json.decode(step.key)
        settled.after = 0  # It is no work that could have followed a failure.
    del journal.refusals[step.key]


def _parts(value: Any) -> Iterable[Any] | None:
    """Returns the keys and items of a container, or None for any other value."""
    if isinstance(value, dict):
        return (part for pair in value.items() for part in pair)
    return value if type(value) in COLLECTIONS else None


def _needs_only_annotation(value: Any) -> bool:
    """Returns whether each part of the value arrives unchanged if its class is annotated."""
    if type(value) in SCALARS:
        return True
    if (parts := _parts(value)) is not None:
        return all(map(_needs_only_annotation, parts))
    try:
        return result_decoder(type(value)).preserve(value, payloads.encode_result(value))[1] is None
    except Exception:  # Users' serializers and annotations may raise anything.
        return False


def _layout(value: Any) -> str:
    """Returns a digest of the classes of a value's parts, and of their places."""
    if (parts := _parts(value)) is None:
        return "scalar" if type(value) in SCALARS else type(value).__name__
    layouts = [*map(_layout, parts)]
    if isinstance(value, set | frozenset):
        layouts.sort()
    kind = type(value).__name__
    if isinstance(value, dict):  # JSON turns other keys into strings.
        kind = " ".join(["dict", *(type(key).__name__ for key in value)])
    return blake2b(json.encode([kind, layouts]), digest_size=16).hexdigest()


def _layout_of_copy(codec: Codec, text: bytes) -> str | None:
    try:
        return _layout(codec.decode(text))
    except PayloadInvalid:
        return None


def _annotation_for(value: Any) -> str:
    """Returns the annotation that describes a value, for a message."""
    name = "None" if value is None else type(value).__name__
    if _parts(value) is None or not value:
        return name
    if isinstance(value, tuple):
        return f"tuple[{', '.join(map(_annotation_for, value))}]"
    if not isinstance(value, dict):
        return f"{name}[{_union_for(value)}]"
    fields = {key: _annotation_for(item) for key, item in value.items()}
    if len({*fields.values()}) > 1 and all(type(key) is str for key in fields):
        return f"TypedDict({', '.join(f'{key}: {kind}' for key, kind in fields.items())})"
    return f"dict[{_union_for(value)}, {_union_for(value.values())}]"


def _union_for(values: Iterable[Any]) -> str:
    return " | ".join(dict.fromkeys(map(_annotation_for, values)))
