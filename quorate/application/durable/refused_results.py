"""Stops a job whose step has had its effect, but whose result cannot be saved as it is.

Failing the step would start handlers and undos for work that has succeeded. So the attempt saves a
`RefusedResult`, then the result's JSON if the cluster takes it, and stops the job. Every replay
stops at that record too, until the code reads the JSON as the original value, or asks for the JSON
form, or needs no result, or an operator accepts the loss.

The record is saved as a step, not as a decision. A worker that does not know it therefore finds
saved work that its code does not reach, and also stops.

Steps that run in parallel get up to five minutes to save their results. If a pydantic model was
refused because the annotation did not name its class, all its fields count as set when the job
continues.

A refused argument of `ctx.call` also stops the caller, unless it is the function's first call. With
`--accept-changes`, that call raises `PayloadInvalid`. An argument that is too large does not stop
the caller: without a store for large values, the call raises an error.

In tests, `run_task` and `survives_interruptions` raise `ReplayDiverged` for a refused result, and a
direct call of the task raises `StepRefused`.
"""

from collections.abc import Iterable
from hashlib import blake2b
from types import NoneType
from typing import Any, NamedTuple

from msgspec import Raw, json
from msgspec.structs import replace

from ...clients import payloads
from ...clients.custom_codecs import is_pydantic_model
from ...clients.handle import Handle
from ...clients.resources.workflows import Run
from ...clients.sync import SyncHandle, SyncRun
from ...clients.texts.log_masking import mask_text
from ...clients.values.codec import Codec, names_only_json
from ...clients.values.comparison import SCALARS, is_plain
from ...clients.values.type_structure import (
    class_to_annotate,
    excluded_fields,
    fields_of,
    is_record,
)
from ...errors import PayloadInvalid, QuorateError
from ...wire.durable import StepView, decision_name, size_fault
from ...wire.durable_values import ADDED, REFUSED_RESULT, RefusedResult
from ...wire.moves import CompletedMove
from . import step_names as names
from .step_result_encoding import Keeps, StepRefused, result_decoder
lazy from ..attempts.job_secrets import JobSecrets
lazy from .attempt_status import AttemptStatus
lazy from .open_call import OpenCall
lazy from .recorded_cancels_and_timeouts import Decisions
lazy from .step_journal import StepJournal
lazy from .step_store_interface import SendMove

ANNOTATION_CHARS_MAX = 300
COLLECTIONS = (list, tuple, set, frozenset)
ACCEPT = "`quorate jobs retry ID --accept-changes`"
DUMP_ADVICE = (
    '. If no annotation fits a pydantic model, return its `.model_dump(mode="json")`, annotate '
    f"`dict[str, Any]`, and continue this job with {ACCEPT}"
)
HANDLE_ADVICE = "a handle cannot be saved, so return its `id`, or use ctx.submit(name, task, ...)"
EXCLUDED_ADVICE = (
    "pydantic leaves the field `{}` out of the JSON and out of `.model_dump()`, so the saved "
    "result lacks it. Return that field's value by itself, or in a dataclass of your own"
)


class Producer(NamedTuple):
    """The step or task that has returned a result. `key` is the name in its `RefusedResult`."""

    key: bytes
    noun: str
    name: str

    @classmethod
    def of(cls, step: OpenCall) -> Producer:
        return cls(step.key, "step", names.format_key(step.key))


def refusal_of(
    producer: Producer,
    codec: Codec | None,
    value: Any,
    error: QuorateError,
    secrets: JobSecrets | None,
    keeps: Keeps = "json",
) -> tuple[RefusedResult, bytes]:
    """Returns the record for a refused value, and the JSON that can be saved of it, or b""."""
    assert codec is not None
    if producer.noun == "step" and isinstance(value, Handle | SyncHandle | Run | SyncRun):
        return lost_result(producer, StepRefused(HANDLE_ADVICE)), b""
    try:
        plain = payloads.encode_result(value)
        text, lost = codec.preserve(value, plain)
    except TypeError, ValueError, QuorateError:
        return lost_result(producer, error), b""
    if secrets is not None:
        try:
            secrets.refuse(text, "result")
        except PayloadInvalid as refused:
            return lost_result(producer, refused), b""
    if lost is None:  # The cluster has refused the JSON.
        return lost_result(producer, error), b""
    if fault := size_fault(len(text)):
        return lost_result(producer, StepRefused(fault)), b""
    if keeps != "json":  # The message names a part that stored types could not restore either.
        lost = codec.deliver_with_types(value, plain, with_classes=keeps == "classes").lost or lost
    layout = _layout(value) if _needs_only_annotation(value) else ""
    excluded = _excluded_field(value)
    if layout and layout != layout_of_copy(codec, text):
        annotation = _shown(_annotation_for(value), "the type of each part of its result")
        advice = f"Annotate the {producer.noun}'s function with {annotation}, and the job continues"
    else:
        layout, advice = "", lost.fix
    if excluded and not layout:
        advice = EXCLUDED_ADVICE.format(excluded)
    is_whole_json = text == plain and not excluded
    allows_json = is_whole_json and not (names_only_json(codec.kind) or is_plain(value))
    if allows_json:
        annotation = _shown(_json_annotation_for([json.decode(text)]), "the JSON type of each part")
        advice += (
            ". If your code expects the JSON form, such as a string for a datetime, annotate "
            f"{annotation} instead, which also continues the job"
        )
    if not (layout or excluded) and _has_model(value):
        advice += DUMP_ADVICE
    place = f" at `${lost.path}`" if lost.path else ""
    problem = (
        f"The {producer.noun} {producer.name!r} has run, but its result{place} {lost.problem}. "
        f"{advice}."
    )
    of = json.decode(producer.key)
    return RefusedResult(of, problem, layout=layout, allows_json=allows_json), text


def lost_result(producer: Producer, error: QuorateError) -> RefusedResult:
    """Returns the record for a value of which nothing can be saved."""
    key, noun, name = producer
    problem = (
        f"The {noun} {name!r} has run, but its result is lost: {str(error).rstrip('.')}. Fix the "
        f"{noun}, and run it again with {ACCEPT}. If nothing needs the result, annotate `-> None` "
        "instead."
    )
    return RefusedResult(json.decode(key), problem, is_lost=True)


def unfinished(producer: Producer, error: QuorateError) -> RefusedResult:
    """Returns the record for a step or task whose checkpoint or request was refused."""
    key, noun, name = producer
    problem = (
        f"The {noun} {name!r} has not finished: {error}. Fix the {noun}, and use {ACCEPT} to run "
        "it again, from its previous checkpoint if it has one."
    )
    return RefusedResult(json.decode(key), problem, is_lost=True, is_unfinished=True)


def is_usable(refusal: RefusedResult, codec: Codec, text: bytes) -> bool:
    """Returns whether the annotation restores the refused value, asks for its JSON form, or needs
    no result."""
    if refusal.is_lost:
        return codec.kind in (None, NoneType) and not refusal.is_unfinished
    layout = layout_of_copy(codec, text)
    if refusal.allows_json and names_only_json(codec.kind) and layout == _layout(json.decode(text)):
        return True
    return layout == refusal.layout


class Refusals:
    """Saves the refusals of one attempt, and checks those of earlier attempts."""

    def __init__(
        self, journal: StepJournal, decisions: Decisions, status: AttemptStatus, send_move: SendMove
    ) -> None:
        self._journal = journal
        self._decisions = decisions
        self._status = status
        self._send_move = send_move

    async def save(self, refusal: RefusedResult, began: int) -> None:
        key = names.read(refusal.of)
        masked = replace(refusal, problem=mask_text(refusal.problem))
        name, value = decision_name(key, REFUSED_RESULT), Raw(json.encode(masked))
        answer = await self._send_move(CompletedMove(name=name, value=value, began=began))
        record = StepView(json.decode(name), "step", "completed", answer.number, began)
        self._journal.refusals[key] = record, refusal

    async def require_usable(self, step: OpenCall) -> None:
        """Stops the job if the step's result was refused, and this code cannot use it."""
        journal, codec = self._journal, step.codec
        if codec is None or (found := journal.refusals.get(step.key)) is None:
            return
        record, refusal = found
        saved = journal.saved.get(step.key)
        if refusal.is_lost:
            step.is_done_without_result = is_usable(refusal, codec, b"")
            may_continue = step.is_done_without_result
        elif saved is not None and saved.status == "completed":
            may_continue = is_usable(refusal, codec, bytes(saved.result))
        else:
            return  # The result was never saved, or a retry has dropped it.
        if not (may_continue or journal.is_accepted(record)):
            await self._status.stop_after_running_steps(refusal.problem)
        if not step.is_done_without_result:  # Otherwise the step's own record settles the refusal.
            self.settle(step.key)
        del journal.refusals[step.key]

    def settle(self, key: bytes) -> None:
        """Records that the job has gone past the refusal."""
        settled = self._decisions.add(ADDED, decision_name(key, REFUSED_RESULT))
        settled.settles = json.decode(key)
        settled.after = 0  # It is no work that could have followed a failure.


def _parts(value: Any) -> Iterable[Any] | None:
    """Returns the keys and items of a container, or None for any other value."""
    if isinstance(value, dict):
        return (part for pair in value.items() for part in pair)
    return value if type(value) in COLLECTIONS else None


def _has_model(value: Any) -> bool:
    return is_pydantic_model(type(value)) or any(map(_has_model, _parts(value) or ()))


def _excluded_field(value: Any) -> str:
    """Returns the name of a field, at any depth, that was given a value but is not written."""
    cls: Any = type(value)
    excluded = excluded_fields(cls)
    for name in excluded:
        if name in value.model_fields_set and getattr(value, name, None) is not None:
            return name
    parts = _parts(value) or ()
    if is_record(cls):
        parts = [getattr(value, name, None) for name in fields_of(cls) if name not in excluded]
    return next(filter(None, map(_excluded_field, parts)), "")


def _needs_only_annotation(value: Any) -> bool:
    """Returns whether each part of the value arrives unchanged if its class is annotated."""
    if type(value) in SCALARS:
        return True
    if (parts := _parts(value)) is not None:
        return all(map(_needs_only_annotation, parts))
    try:
        codec = result_decoder(class_to_annotate(value))
        return codec.preserve(value, payloads.encode_result(value))[1] is None
    except Exception:  # Users' serializers and annotations may raise anything.
        return False


def _layout(value: Any) -> str:
    """Returns a digest of the classes of a value's parts, and of their places."""
    if (parts := _parts(value)) is None:
        return "scalar" if type(value) in SCALARS else class_to_annotate(value).__name__
    layouts = [*map(_layout, parts)]
    if isinstance(value, set | frozenset):
        layouts.sort()
    kind = type(value).__name__
    if isinstance(value, dict):  # JSON turns other keys into strings.
        kind = " ".join(["dict", *(type(key).__name__ for key in value)])
    return blake2b(json.encode([kind, layouts]), digest_size=16).hexdigest()


def layout_of_copy(codec: Codec, text: bytes) -> str | None:
    try:
        return _layout(codec.decode(text))
    except PayloadInvalid:
        return None


def _shown(annotation: str, description: str) -> str:
    """Returns the annotation for a message, or its description if the annotation is too long."""
    return f"`-> {annotation}`" if len(annotation) <= ANNOTATION_CHARS_MAX else description


def _annotation_for(value: Any) -> str:
    """Returns the annotation that describes a value, for a message."""
    name = "None" if value is None else class_to_annotate(value).__name__
    if _parts(value) is None or not value:
        return name
    if isinstance(value, tuple):
        return f"tuple[{', '.join(map(_annotation_for, value))}]"
    if not isinstance(value, dict):
        return f"{name}[{_union_for(value)}]"
    fields = {key: _annotation_for(item) for key, item in value.items()}
    if len({*fields.values()}) > 1 and all(type(key) is str for key in fields):
        return "TypedDict('Result', {" + ", ".join(f"{k!r}: {v}" for k, v in fields.items()) + "})"
    items = " | ".join(dict.fromkeys(fields.values()))
    return f"dict[{_union_for(value)}, {items}]"


def _json_annotation_for(values: list[Any]) -> str:
    """Returns an annotation that fits all these JSON values, and names a type for every leaf."""
    items = [item for each in values if type(each) is list for item in each]
    fields = [item for each in values if type(each) is dict for item in each.values()]
    members = []
    for kind in dict.fromkeys(map(type, values)):
        if kind is list:
            members.append(f"list[{_json_annotation_for(items)}]")
        elif kind is dict:
            members.append(f"dict[str, {_json_annotation_for(fields)}]")
        else:
            members.append("None" if kind is NoneType else kind.__name__)
    return " | ".join(members) or "str"


def _union_for(values: Iterable[Any]) -> str:
    return " | ".join(dict.fromkeys(map(_annotation_for, values)))
