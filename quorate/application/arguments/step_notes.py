"""The notes in a step's payload, which complete its arguments at the worker.

The cluster only splices JSON into a payload. So the code that builds a workflow or chain adds a
note for what JSON cannot say, such as the annotation of the step whose result a parameter gets.
A note is a named argument that no function has, so a worker that knows no notes leaves the job to
others.

Invariant: a note names only standard types. A class comes from the worker's own workflows.
"""

import typing
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from types import GenericAlias, NoneType
from typing import Any

from msgspec import Raw, Struct, json

from ...clients import payloads
from ...clients.values.markers import split_object
from ...clients.values.type_structure import is_typed_dict, members_of, origin_of
from ...clients.values.value_types import ARRAYS, LEAVES, restored
from ...errors import PayloadInvalid
from ...wire.jobs import EndedJob
from ...wire.parsing.encoded_attributes import NAMED_ARGUMENTS, with_argument_mark
from ...wire.workflow_graphs import INPUT_NOTE, SOURCE_NOTE

JOINED = "ResultsByStep"  # the name of the TypedDict that holds the results of several steps
_PLAIN: dict[str, Any] = {**LEAVES, "str": str, "bool": bool, "None": NoneType, "Any": Any}
_GENERIC: dict[str, Any] = {**ARRAYS, "dict": dict, "EndedJob": EndedJob}

# The annotations with classes that this process has declared, by task and place.
_declared: dict[tuple[str, str], Any] = {}


class SourceNote(Struct, omit_defaults=True):
    """What the graph decides, and so is the same in every run.

    Attributes:
        annotations: By parameter, the annotation of its source, as `written_annotation` gives it.
        values: By parameter, the types of the listed items, as `describe` gives them.
    """

    annotations: dict[str, Any] = {}
    values: dict[str, Any] = {}


class InputNote(Struct, omit_defaults=True):
    """How the arguments are put together, which may depend on the run's input.

    Attributes:
        values: By parameter, the types of a field of the input, as `describe` gives them.
        spread: The parameter whose value may instead be an object with the arguments.
        if_null: By parameter, the field of the input that it gets if its source has no result.
        instead: By parameter, the field of the input that it gets in place of its references.
    """

    values: dict[str, Any] = {}
    spread: str = ""
    if_null: dict[str, Raw] = {}
    instead: dict[str, Raw] = {}


def noted_payload(arguments: Mapping[str, Any], source: SourceNote, given: InputNote) -> Raw:
    """Returns the payload with these named arguments. The notes come first."""
    notes = {SOURCE_NOTE: source, INPUT_NOTE: given}
    fields = {key: note for key, note in notes.items() if note != type(note)()}
    text = payloads.encode_payload({**fields, **arguments})
    return Raw(with_argument_mark(text, NAMED_ARGUMENTS))


def bind_noted(
    raw: bytes,
    bind: Callable[[bytes], dict[str, Any]],
    annotations: Mapping[str, Any],
    owner: str,
) -> dict[str, Any]:
    """Decodes a payload with notes. `annotations` has all parameters. Raises PayloadInvalid."""
    fields = split_object(raw)
    source: SourceNote = _decoder(SourceNote)(bytes(fields.pop(SOURCE_NOTE, b"{}")))
    given: InputNote = _decoder(InputNote)(bytes(fields.pop(INPUT_NOTE, b"{}")))
    from_input = (given.values.keys() | given.instead.keys()) - given.if_null.keys()
    fields |= given.instead
    for name, text in given.if_null.items():
        if bytes(fields.get(name, b"null")) == b"null":
            fields[name] = text
            from_input.add(name)
    if given.spread not in from_input and (spread := _spread(fields, given.spread, annotations)):
        del fields[given.spread]
        fields |= spread
        from_input -= spread.keys()
    arguments = bind(json.encode(fields))
    for name in fields.keys() & arguments.keys():
        kind = annotations[name]
        values = given.values if name in from_input else source.values
        if kind is Any and name not in from_input and name in source.annotations:
            decode = _source_decoder(json.encode(source.annotations[name]), owner)
            arguments[name] = decode(bytes(fields[name]))
        arguments[name] = restored(values.get(name), arguments[name], kind)
    return arguments


def _spread(fields: dict[str, Raw], name: str, parameters: Collection[str]) -> dict[str, Raw]:
    """Returns the fields of a parameter's value, if all of them are arguments."""
    text = bytes(fields.get(name, b""))
    inner = split_object(text) if text.startswith(b"{") else {}
    return inner if all(each in parameters for each in inner) else {}


@lru_cache(maxsize=1_000)
def _decoder(kind: Any) -> payloads.Decoder:
    return payloads.decoder_for(kind, "a step's input")


# -- annotations as JSON ---------------------------------------------------------------------------


def written_annotation(kind: Any, owner: str, place: str) -> Any:
    """Returns the annotation as JSON, or None if it has a class and no `place`. A place is unique
    among the declared workflows, so a worker finds the annotation in its own code."""
    with suppress(LookupError, RecursionError):
        return _written(kind)
    if not place:
        return None
    _declared[owner, place] = kind
    return {"declared": place}


def written_list(kinds: list[Any]) -> Any:
    """Returns the annotation of a list whose items have these standard types, as JSON."""
    return {"listed": [written_annotation(each, "", "") or "Any" for each in kinds]}


def _written(kind: Any) -> Any:
    """Raises LookupError for a type that is not standard."""
    if kind is ...:
        return "..."
    kind, *others = members_of(NoneType if kind is None else kind)
    if others:
        return ["union", *map(_written, (kind, *others))]
    if is_typed_dict(kind) and kind.__name__ == JOINED:
        return {"fields": {key: _written(each) for key, each in kind.__annotations__.items()}}
    if origin_of(kind) in _GENERIC.values():
        return [origin_of(kind).__name__, *map(_written, typing.get_args(kind))]
    return {each: name for name, each in _PLAIN.items()}[kind]


def _source_decoder(text: bytes, owner: str) -> payloads.Decoder:
    try:
        written = json.decode(text)
        if isinstance(written, dict) and "declared" in written:
            return _decoder(_declared[owner, written["declared"]])
        if isinstance(written, dict) and "listed" in written:
            decode = _standard_decoder(json.encode(["tuple", *written["listed"]]))
            return lambda raw: [*decode(raw)]
        return _standard_decoder(text)
    except Exception as error:  # A note may hold anything.
        raise PayloadInvalid(
            f"{owner} gets an earlier result whose type this worker does not know. Annotate the "
            "parameter with the type of that result"
        ) from error


@lru_cache(maxsize=1_000)
def _standard_decoder(text: bytes) -> payloads.Decoder:
    return _decoder(_annotation(json.decode(text)))


def _annotation(written: Any) -> Any:
    if isinstance(written, str):
        return ... if written == "..." else _PLAIN[written]
    if isinstance(written, dict):
        return joined({key: _annotation(each) for key, each in written["fields"].items()})
    name, *parts = written
    arguments = tuple(map(_annotation, parts))
    if name == "union":
        return typing.Union[arguments]  # noqa: UP007
    if name == "EndedJob":
        return _GENERIC[name][arguments or Any]
    return GenericAlias(_GENERIC[name], arguments) if arguments else _GENERIC[name]


def joined(results: dict[Any, Any]) -> Any:
    """Returns the type of an object that has results of these types."""
    typed_dict: Any = typing.TypedDict
    return typed_dict(JOINED, results)
