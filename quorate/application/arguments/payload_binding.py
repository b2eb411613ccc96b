"""Converts a JSON payload to the arguments of a task's function.

A function with one parameter receives the payload itself. A function with several receives the
fields of an object. So the payload changes its form when a function gains or loses its second
parameter, and jobs of both forms exist during the deploy. A worker therefore reads both forms.

The submitter marks which form an object has (see `parsing.encoded_attributes`). For an
unmarked object, the worker tries the form of its own function first.

A whole payload of `null` from HTTP, a `Client` or an earlier step gives a single parameter `None`
if its annotation allows that, and otherwise its default. A `null` in a field never selects the
default, and neither does `None` as a workflow's input or as the payload of a schedule in the code.
"""

import inspect
import typing
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from types import NoneType, UnionType
from typing import Any

import msgspec

from ...clients import payloads
from ...clients.current_job import CURRENT, RunningJob
from ...clients.response_types import EndedJob
from ...clients.values.markers import without_validation
from ...errors import PayloadInvalid, RetryLater
from ...system.fork_safety import late_import
from ...wire.parsing.encoded_attributes import (
    ARGUMENT_MARKS,
    EVENT_ENVELOPE,
    EXPLICIT_NULL,
    NAMED_ARGUMENTS,
    NO_PAYLOAD,
    SINGLE_ARGUMENT,
)
from ...wire.parsing.size_limits import ATTEMPTS_SKIPPED_MIN
from ...wire.workflow_graphs import NOTE_PREFIX, NOTES

ArgumentDecoder = Callable[[bytes], dict[str, Any]]
Parameters = Sequence[inspect.Parameter]
Hints = Mapping[str, Any]

# First bytes of payloads whose meaning depends on the function: an object, null, or nothing.
AMBIGUOUS_FIRST_BYTES = frozenset((b"{", b"n", b""))
NAMED_STARTS = (NAMED_ARGUMENTS, b"{" + NOTE_PREFIX)  # A template does not keep the mark.
DEFER_SECONDS_MAX = 60
DEFERRALS_MAX = 15  # About ten minutes in total, which allows for a deploy.
FIRST_SEEN_MAX = 100_000

_first_seen = OrderedDict[int, int]()  # by job: see `_times_deferred`

_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def is_ended_job(annotation: Any) -> bool:
    """Returns whether the annotation is an `EndedJob`, an argument that the cluster fills in."""
    return any((typing.get_origin(each) or each) is EndedJob for each in union_members(annotation))


def union_members(annotation: Any) -> tuple[Any, ...]:
    """Returns the members of a union except None, or else the annotation itself."""
    if typing.get_origin(annotation) not in (typing.Union, UnionType):
        return (annotation,)
    return tuple(each for each in typing.get_args(annotation) if each is not NoneType)


class PayloadBinding(msgspec.Struct, frozen=True):
    """The payload decoders of one function.

    Attributes:
        read: Decodes a payload at a worker. It accepts the forms of other releases.
        check: Decodes only the form in which this very function is submitted.
        takes_object: Whether the first argument may be a JSON object.
        read_all: For a function with one parameter, decodes a list of arguments.
        read_one: For such a function, decodes a payload whose first byte is not in
            `AMBIGUOUS_FIRST_BYTES`.
    """

    read: ArgumentDecoder
    check: ArgumentDecoder
    takes_object: bool = False
    read_all: payloads.Decoder | None = None
    read_one: payloads.Decoder | None = None


class ArgumentReader:
    """A decoder that keeps its last result, so that a sender compares and validates its arguments
    with one decoding."""

    def __init__(self, decode: ArgumentDecoder, is_named: bool) -> None:
        self._decode = decode
        self._is_named = is_named
        self._raw: bytes | None = None
        self._arguments: dict[str, Any] = {}

    def __call__(self, raw: bytes) -> dict[str, Any]:
        if raw is not self._raw:
            self._arguments = self._decode(raw)
            self._raw = raw
        return self._arguments

    def as_payload(self, raw: bytes) -> Any:
        """Returns the arguments in the form in which they were sent: by name, or a single one."""
        arguments = self(raw)
        return arguments if self._is_named else next(iter(arguments.values()), None)


def build_binding(takes: Parameters, hints: Hints, owner: str) -> PayloadBinding:
    """Builds the decoders for these parameters. An `EndedJob` is always passed as a field."""
    if not takes:
        return PayloadBinding(_read_nothing, _bind_nothing)
    binding = _binding_of(takes, hints, owner)
    names = [each.name for each in takes]
    if "job" in names and "job" not in hints:
        as_follow_up = _bind_fields(takes, {**hints, "job": EndedJob}, owner)
        read = _with_follow_ups(binding.read, as_follow_up, names)
        binding = msgspec.structs.replace(binding, read=read)
    is_optional = all(each.default is not each.empty for each in takes)
    may_handle_events = "body" in names or "event" in names or is_optional
    if may_handle_events and takes_event_fields(names, binding.takes_object):
        read = _with_envelopes(binding.read, _bind_fields(takes, hints, owner), names)
        return msgspec.structs.replace(binding, read=read)
    return binding


def takes_event_fields(names: Sequence[str], takes_object: bool) -> bool:
    """Returns whether a function gets the fields of an event's envelope that it names. Otherwise
    its first parameter gets the whole envelope."""
    return "body" in names or not takes_object


def _with_envelopes(
    read_other: ArgumentDecoder, by_name: ArgumentDecoder, names: Sequence[str]
) -> ArgumentDecoder:
    def read(raw: bytes) -> dict[str, Any]:
        if not raw.startswith(EVENT_ENVELOPE):
            return read_other(raw)
        fields = {name: text for name, text in _fields_of(raw).items() if name in names}
        return by_name(msgspec.json.encode(fields))

    return read


def _with_follow_ups(
    read_other: ArgumentDecoder, as_follow_up: ArgumentDecoder, names: Sequence[str]
) -> ArgumentDecoder:
    """Returns the decoder for a function whose parameter `job` has no annotation. An assignment
    does not say whether the cluster has added that field, so the field's own keys decide."""

    def read(raw: bytes) -> dict[str, Any]:
        if raw[:1] != b"{" or raw.startswith(SINGLE_ARGUMENT):
            return read_other(raw)
        if _without_ended_job(raw) and _fields_of(raw).keys() <= {*names, *NOTES}:
            return _decode_named(as_follow_up, raw, names)
        return read_other(raw)

    return read


def _binding_of(takes: Parameters, hints: Hints, owner: str) -> PayloadBinding:
    names = tuple(parameter.name for parameter in takes)
    by_name = _bind_fields(takes, hints, owner)
    if is_ended_job(hints.get(names[0])):
        return PayloadBinding(_names_only(by_name, names), by_name, takes_object=True)
    as_single, takes_object = _bind_one(takes[0], hints, owner)
    if len(takes) == 1:
        read = _prefer_single_argument(as_single, by_name, names[0], takes_object)
        read_all = payloads.list_decoder_for(hints.get(names[0], Any), owner)
        read_one = payloads.plain_decoder_for(hints.get(names[0], Any), owner)
        return PayloadBinding(read, as_single, takes_object, read_all, read_one)
    required_after_first = [each.name for each in takes[1:] if each.default is each.empty]
    if required_after_first:
        read = _names_only(by_name, names)
    else:
        read = _prefer_named_arguments(as_single, by_name, names, takes_object)
    return PayloadBinding(read, by_name, takes_object)


def _prefer_single_argument(
    as_single: ArgumentDecoder, by_name: ArgumentDecoder, name: str, takes_object: bool
) -> ArgumentDecoder:
    """Returns the payload decoder for a function with one parameter. It prefers to read the payload
    as that argument, and also accepts an object of named arguments."""

    def read(raw: bytes) -> dict[str, Any]:
        if raw[:1] != b"{" or raw.startswith(SINGLE_ARGUMENT):
            return as_single(raw)
        if raw.startswith(NAMED_STARTS):
            return _decode_named(by_name, raw, (name,))
        if not takes_object:
            fields = _fields_of(raw)
            return by_name(raw) if name in fields or fields.keys() <= {"job"} else as_single(raw)
        try:
            return as_single(raw)
        except PayloadInvalid as error:
            try:
                return by_name(raw)
            except PayloadInvalid:
                raise error from error.__cause__  # The plan reads the causes of both errors.

    return read


def _prefer_named_arguments(
    as_single: ArgumentDecoder, by_name: ArgumentDecoder, names: Sequence[str], takes_object: bool
) -> ArgumentDecoder:
    """Returns the decoder for a function whose parameters after the first all have defaults."""

    def read(raw: bytes) -> dict[str, Any]:
        if raw.startswith(NAMED_ARGUMENTS):
            return _decode_named(by_name, raw, names)
        if raw in (b"", NO_PAYLOAD):
            return by_name(raw)
        if raw[:1] != b"{" or raw.startswith(SINGLE_ARGUMENT):
            return as_single(raw)
        try:
            return by_name(raw)
        except PayloadInvalid:
            fields = _fields_of(raw).keys()
            if not takes_object or names[0] in fields or (fields and fields <= set(names)):
                raise  # The object holds named arguments.
        return as_single(raw)

    return read


def _names_only(by_name: ArgumentDecoder, names: Sequence[str]) -> ArgumentDecoder:
    """Returns the decoder for a function whose arguments must come by name."""

    def read(raw: bytes) -> dict[str, Any]:
        if raw.startswith(NAMED_ARGUMENTS):
            return _decode_named(by_name, raw, names)
        # The object is one argument, whatever its fields are called.
        if raw.startswith(SINGLE_ARGUMENT):
            raise PayloadInvalid(
                "the job was submitted with one argument, but the function needs "
                f"{', '.join(names)}: pass these by name"
            )
        return by_name(raw)

    return read


def _decode_named(by_name: ArgumentDecoder, raw: bytes, names: Sequence[str]) -> dict[str, Any]:
    """Decodes named arguments that the submitter has validated. An unknown name must come from
    another release, so the job is deferred until that release's workers have started."""
    try:
        return by_name(raw)
    except PayloadInvalid as error:
        unknown = [name for name in _fields_of(raw) if name not in (*names, *NOTES)]
        if unknown:
            _defer(f"no argument {unknown[0]!r}", error)
        raise


def _times_deferred(context: RunningJob) -> int:
    """Returns how often the job has been deferred, this time included. After a restore the attempt
    number does not tell, so this process counts from the first attempt that it saw."""
    times = context.attempt - context.failures
    if times < ATTEMPTS_SKIPPED_MIN:
        return times
    first = _first_seen.setdefault(context.job_number, times)
    if len(_first_seen) > FIRST_SEEN_MAX:
        _first_seen.popitem(last=False)
    return max(times - first, 0) + 1


def _defer(missing: str, error: PayloadInvalid) -> None:
    """Raises RetryLater, unless the job has been deferred often enough or no job is running."""
    get_context = CURRENT.get(None)
    if get_context is None:
        return
    times = _times_deferred(get_context())
    if times <= DEFERRALS_MAX:
        raise RetryLater(
            min(2**times, DEFER_SECONDS_MAX),
            f"the task's function on this worker has {missing}, so the worker may run an "
            "older release. The job waits for another worker",
        ) from error


def _bind_fields(parameters: Parameters, hints: Hints, owner: str) -> ArgumentDecoder:
    fields: list[Any] = []
    # parameters that msgspec cannot decode as fields of a struct
    custom_decoders: dict[str, payloads.Decoder] = {}
    for parameter in parameters:
        kind = hints.get(parameter.name, Any)
        if not payloads.is_natively_decodable(kind):
            custom_decoders[parameter.name] = payloads.decoder_for(kind, owner)
            kind = msgspec.Raw
        if parameter.default is parameter.empty:
            fields.append((parameter.name, kind))
        else:  # If the payload lacks the field, the function's default applies.
            kind = kind if kind in (Any, msgspec.Raw) else kind | msgspec.UnsetType
            fields.append((parameter.name, kind, msgspec.UNSET))
    payload_struct = msgspec.defstruct("Payload", fields, kw_only=True, forbid_unknown_fields=True)
    decode = payloads.decoder_for(payload_struct, owner)
    has_defaults = any(parameter.default is not parameter.empty for parameter in parameters)
    takes_job = any(parameter.name == "job" for parameter in parameters)

    def bind_fields(raw: bytes) -> dict[str, Any]:
        try:
            values = decode(b"{}" if raw in (b"", NO_PAYLOAD) else raw)
        except PayloadInvalid:
            if _has_note(raw):
                return _bind_noted(raw, bind_fields, parameters, hints, owner)
            if takes_job or not (stripped := _without_ended_job(raw)):
                raise
            values = decode(stripped)
        arguments = msgspec.structs.asdict(values)
        if has_defaults:
            arguments = {
                name: value for name, value in arguments.items() if value is not msgspec.UNSET
            }
        for name, decode_field in custom_decoders.items():
            if name in arguments:
                try:
                    arguments[name] = decode_field(bytes(arguments[name]))
                except PayloadInvalid as error:
                    raise PayloadInvalid(_inside(name, error.message)) from error.__cause__
        return arguments

    return bind_fields


def _has_note(raw: bytes) -> bool:
    return raw[:1] == b"{" and NOTE_PREFIX in raw and not _fields_of(raw).keys().isdisjoint(NOTES)


def _bind_noted(
    raw: bytes, bind: ArgumentDecoder, parameters: Parameters, hints: Hints, owner: str
) -> dict[str, Any]:
    with late_import():
        from .step_notes import bind_noted
    annotations = {each.name: hints.get(each.name, Any) for each in parameters}
    return bind_noted(raw, bind, annotations, owner)


def _inside(name: str, message: str) -> str:
    """Adds the name of a parameter to the path in a decoding error."""
    text, _, path = message.partition(" - at `$")
    return f"{text} - at `$.{name}{path or '`'}"


def _without_ended_job(raw: bytes) -> bytes:
    """Returns the payload of a follow-up job without the `job` field that the cluster added.
    Returns b"" if there is no such field."""
    with suppress(msgspec.MsgspecError):
        fields = _fields_of(raw)
        ended_job = _fields_of(fields.pop("job", b"{}"))
        if ended_job.keys() >= set(EndedJob.__struct_fields__):
            return msgspec.json.encode(fields)
    return b""


def _bind_nothing(raw: bytes) -> dict[str, Any]:
    if raw in (b"", NO_PAYLOAD, EXPLICIT_NULL, b"{}") or (
        raw.startswith(ARGUMENT_MARKS) and not _fields_of(raw)
    ):
        return {}
    if _without_ended_job(raw) == b"{}":
        return {}
    raise PayloadInvalid("this task takes no payload, but one was given")


def _read_nothing(raw: bytes) -> dict[str, Any]:
    """Decodes the payload for a function without parameters. A single value may be meant for a
    newer release that has a parameter, so it defers the job."""
    if raw.startswith(NAMED_ARGUMENTS):
        return _decode_named(_bind_nothing, raw, ())
    try:
        return _bind_nothing(raw)
    except PayloadInvalid as error:
        if raw.startswith(EVENT_ENVELOPE):
            return {}
        if raw[:1] != b"{" or raw.startswith(SINGLE_ARGUMENT):
            _defer("no argument", error)
        raise


def _takes_null(decode: payloads.Decoder) -> bool:
    try:
        decode(EXPLICIT_NULL)
    except Exception:  # A user's validator may raise anything for None.
        return False
    return True


def _bind_one(
    parameter: inspect.Parameter, hints: Hints, owner: str
) -> tuple[ArgumentDecoder, bool]:
    """Returns the decoder for a single argument, and whether that argument may be an object."""
    decode = payloads.decoder_for(hints.get(parameter.name, Any), owner)
    name = parameter.name
    has_default = parameter.default is not parameter.empty
    # If the parameter has no annotation, or one without None, null selects the default.
    omitted_forms = (
        (b"", NO_PAYLOAD)
        if name in hints and _takes_null(decode)
        else (b"", NO_PAYLOAD, EXPLICIT_NULL)
    )

    def bind_one(raw: bytes) -> dict[str, Any]:
        if has_default and raw in omitted_forms:
            return {}
        return {name: decode(raw or b"null")}

    # A validator must not see the empty object with which this is tested.
    unvalidated = payloads.decoder_for(without_validation(hints.get(name, Any)), owner)
    return bind_one, payloads.takes_object(unvalidated)
