"""Gives every attempt of a job the arguments that its first attempt has bound.

Binding adds defaults to a payload, and validators may change its values. A job saves those
*changes* beside its steps, but never the payload, which may be large or hold secrets. A durable
function saves them before its first step. Any other job saves them only if a factory has made a
default, and then before its function starts.

The worker passes a job's executor a `Fixed` in place of the payload, if they differ.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from ...clients.custom_codecs import is_pydantic_field, is_pydantic_model
from ...clients.payloads import PayloadWithSecrets
from ...clients.values import type_structure as types
from ...errors import PayloadInvalid
from ...wire import decoders
from ...wire.durable import STEP_BYTES_MAX
from ...wire.parsing.encoded_attributes import (
    EXPLICIT_NULL,
    NAMED_ARGUMENTS,
    NO_PAYLOAD,
    SINGLE_ARGUMENT,
)
from ..context import CURRENT
from ..current_in_code import names_current
from .parameter_fields import declared_parameters, default_value
from .restored_values import (
    DICT,
    Change,
    TypeName,
    apply_change,
    as_json,
    changes_of,
    restored,
    undeclared_types,
    with_types,
)

if TYPE_CHECKING:
    from ..tasks import Task
    from .function_signatures import Signature

FIXED = b"\0"  # The first byte of an encoded `Fixed`. No JSON begins with it.
EMPTY_CONTAINERS = (list, dict, set, tuple, frozenset)


class SavedArguments(Struct, omit_defaults=True):
    """What a job saves. `whole` is the parameter that has got the whole payload, if any. Unless
    it `is_complete`, `changes` has only defaults, and each attempt decodes the rest anew."""

    changes: list[Change] = []
    whole: str = ""
    is_complete: bool = False
    type_names: list[TypeName] = []


class Fixed(Struct):
    """A payload with the JSON of its bound arguments. `unsaved` is for the function to save."""

    payload: bytes
    arguments: dict[str, Any]
    unsaved: SavedArguments | None = None
    type_names: list[TypeName] = []


class _Bound(NamedTuple):
    """The JSON of bound arguments, and the types that their annotations do not tell."""

    json: dict[str, Any]
    type_names: list[TypeName]


class ArgumentFixer:
    """Binds the arguments of one task."""

    def __init__(self, task: Task[Any], signature: Signature) -> None:
        declared = declared_parameters(task.function, task.app._mode)
        self._parameters = {name: declared[name] for name in signature.names if name in declared}
        self._takes_others = any(each.kind is each.VAR_KEYWORD for each in declared.values())
        self._signature = signature
        self._mode = task.app._mode
        self._is_batch = task.batch is not None
        self.may_be_durable = signature.context is not None or names_current(task.function)
        kinds = [*_nested_types([each.annotation for each in self._parameters.values()])]
        self._factories = {name for kind in kinds for name in _fields_with_factories(kind)}
        self._factories |= {name for name, each in declared.items() if _has_factory(each.default)}
        self.has_factories = bool(self._factories)
        has_defaults = any(each.default is not each.empty for each in self._parameters.values())
        self._has_validators = any(map(_has_validators, kinds))
        self.may_change = has_defaults or self._has_validators or any(map(types.is_record, kinds))

    # -- before the function starts --------------------------------------------------------------

    def fix(self, payload: bytes, saved: SavedArguments | None, *, is_valid: bool) -> Fixed:
        """Binds a payload together with what the job has `saved`. Raises PayloadInvalid."""
        whole = self._whole_parameter(payload) if saved is None else saved.whole
        arguments = _by_name(payload, whole)
        kept = [each for each in (saved.changes if saved else ()) if apply_change(arguments, each)]
        type_names = saved.type_names if saved else []
        if is_valid and not (saved and saved.is_complete):
            bound = self._as_json(self._signature.bind(payload))
            for each in kept:
                apply_change(bound.json, each._replace(is_default=False))
            replaced = {*_inside(kept, bound.type_names)}
            others = [each for each in bound.type_names if each not in replaced]
            bound = _Bound(bound.json, _inside(kept, type_names) + others)
        else:
            bound = self._as_json(self._bind_fixed(Fixed(payload, arguments, None, type_names)))
        fixed = self._with_changes(Fixed(payload, arguments), bound, kept, whole)
        return replace(fixed, unsaved=None) if fixed.unsaved == saved else fixed

    def _with_changes(self, fixed: Fixed, bound: _Bound, kept: list[Change], whole: str) -> Fixed:
        new = [*changes_of(fixed.arguments, bound.json)]
        for each in new:
            apply_change(fixed.arguments, each)
        changed = {*_inside(kept + new, bound.type_names)}
        fixed.type_names = [each for each in bound.type_names if each[1] != DICT or each in changed]
        if kept or new or self._has_validators:
            fixed.unsaved = _savable(kept + new, whole, fixed.payload, fixed.type_names)
        return fixed

    def _as_json(self, bound: dict[str, Any]) -> _Bound:
        found = _Bound({}, [])
        for name, value in self._with_defaults(bound).items():
            found.json[name] = as_json(value)
            if name in self._parameters and found.json[name] is not msgspec.UNSET:
                with suppress(RecursionError):  # A field that has no JSON may lead into a cycle.
                    found.type_names.extend([*undeclared_types(self._kind(name), value, (name,))])
        return found

    def for_new_payload(self, payload: bytes, saved: SavedArguments) -> SavedArguments:
        """Keeps only what cannot have been derived from the old payload: the defaults of
        parameters, and those from factories."""
        optional = {
            name for name, each in self._parameters.items() if each.default is not each.empty
        }
        changes = [
            each
            for each in saved.changes
            if each.is_default and each.path[-1] in (self._factories if each.path[1:] else optional)
        ]
        return SavedArguments(changes, self._whole_parameter(payload), type_names=saved.type_names)

    def is_urgent(self, unsaved: SavedArguments) -> bool:
        """Whether another attempt of the same code would get other arguments."""
        return any(each.is_default and each.path[-1] in self._factories for each in unsaved.changes)

    def is_valid(self, payload: bytes) -> bool:
        with suppress(Exception):  # A user's validator may raise anything.
            self._signature.bind(payload)
            return True
        return False

    def _whole_parameter(self, payload: bytes) -> str:
        signature = self._signature
        if not signature.names or payload.startswith(NAMED_ARGUMENTS):
            return ""
        first = signature.names[0]
        if payload[:1] != b"{" or payload.startswith(SINGLE_ARGUMENT) or self._is_batch:
            return first
        fields = msgspec.json.decode(payload, type=dict[str, Raw]).keys()
        if signature.is_named:
            is_by_name = first in fields or fields <= {*signature.names, "job"}
            return "" if is_by_name or signature.needs_names or signature.extra else first
        if signature.is_ambiguous_alone:  # The parameter takes an object.
            inner = _json_keys(self._parameters[first].annotation)
            return "" if first in fields and inner is not None and first not in inner else first
        return ""

    # -- in the executor -------------------------------------------------------------------------

    def bind(self, payload: bytes) -> dict[str, Any]:
        """Takes the place of `Signature.bind`."""
        get_context = CURRENT.get(None) if self.may_be_durable else None
        if payload[:1] == FIXED:
            fixed = decoders.decode_msgpack(payload[1:], type=_Encoded).decoded()
            if get_context is not None:
                get_context()._unsaved_arguments = lambda: fixed.unsaved
            return self._bind_fixed(fixed)
        bound = self._signature.bind(payload)
        if get_context is not None and self.may_change:
            # Most such jobs run no step, so the work is left to the first one where possible.
            bound_json = self._as_json(bound) if self._has_validators else None
            get_context()._unsaved_arguments = partial(self._unsaved, payload, bound_json)
        return bound

    def _unsaved(self, payload: bytes, bound_json: _Bound | None) -> SavedArguments | None:
        """The function may have modified its arguments by now, so they are bound again."""
        if bound_json is None:
            try:
                bound_json = self._as_json(self._signature.bind(payload))
            except PayloadInvalid:  # A time in the future has passed meanwhile.
                return None
        whole = self._whole_parameter(payload)
        return self._with_changes(
            Fixed(payload, _by_name(payload, whole)), bound_json, [], whole
        ).unsaved

    def _bind_fixed(self, fixed: Fixed) -> dict[str, Any]:
        sent = with_types(fixed.arguments, fixed.type_names)
        with suppress(Exception):  # The arguments were valid when the job began.
            return self._corrected(self._signature.bind(fixed.payload), sent)
        unknown = sent.keys() - self._parameters.keys() - {"job"}
        for name, parameter in self._parameters.items():
            if name not in sent and parameter.default is parameter.empty:
                raise PayloadInvalid(f"the job has no argument `{name}`")
            if name not in sent and unknown and not self._takes_others:  # It may be renamed.
                raise PayloadInvalid(f"the function has no parameter `{min(unknown)}`")
        others = {name: sent[name] for name in unknown if self._takes_others}
        names = sent.keys() & self._parameters.keys()
        bound = {name: restored(self._kind(name), sent[name]) for name in names}
        return self._with_defaults(bound | others)

    def _corrected(self, bound: dict[str, Any], arguments: dict[str, Any]) -> dict[str, Any]:
        for name, value in self._with_defaults(bound).items():
            if name in arguments and name in self._parameters:
                bound[name] = restored(self._kind(name), arguments[name], value)
        return bound

    def _kind(self, name: str) -> Any:
        kind = self._parameters[name].annotation
        kind = Any if kind is inspect.Parameter.empty else kind
        return types.item_type(kind, 0) if self._is_batch else kind

    def _with_defaults(self, bound: dict[str, Any]) -> dict[str, Any]:
        complete = dict(bound)
        for name, parameter in self._parameters.items():
            if name not in complete and is_pydantic_field(parameter.default):
                complete[name] = default_value(parameter, complete, self._mode)
            elif name not in complete and parameter.default is not parameter.empty:
                complete[name] = parameter.default
        return complete


class _Encoded(Struct, array_like=True):
    """A `Fixed` on its way to an executor. Only JSON holds integers of any size."""

    payload: bytes
    rest: bytes

    def decoded(self) -> Fixed:
        rest = decoders.decode(
            self.rest, type=tuple[dict[str, Any], SavedArguments | None, list[TypeName]]
        )
        return Fixed(self.payload, *rest)


def encode_fixed(fixed: Fixed) -> bytes:
    rest = msgspec.json.encode((fixed.arguments, fixed.unsaved, fixed.type_names))
    text = FIXED + msgspec.msgpack.encode(_Encoded(bytes(fixed.payload), rest))
    if isinstance(fixed.payload, PayloadWithSecrets):
        return PayloadWithSecrets(text, fixed.payload.stored, fixed.payload.by_name)
    return text


def _by_name(payload: bytes, whole: str) -> dict[str, Any]:
    """Returns the JSON of the arguments. Binding decides whether null selects a default."""
    if payload in (b"", NO_PAYLOAD) or (payload == EXPLICIT_NULL and not whole):
        return {}
    value = msgspec.json.decode(payload)
    if whole and not payload.startswith(NAMED_ARGUMENTS):
        return {} if value is None else {whole: value}
    return value if isinstance(value, dict) else {}


def _inside(changes: list[Change], type_names: list[TypeName]) -> list[TypeName]:
    paths = {each.path for each in changes}
    return [
        (path, name)
        for path, name in type_names
        if any(path[: end + 1] in paths for end in range(len(path)))
    ]


def _savable(
    changes: list[Change], whole: str, payload: bytes, type_names: list[TypeName]
) -> SavedArguments | None:
    """What a validator makes of a secret may be secret too. And in a large payload, most changes
    only write a value in another form."""
    secrets = payload.secrets if isinstance(payload, PayloadWithSecrets) else ()
    texts = [msgspec.json.encode(each)[1:-1] for each in secrets]
    defaults = [
        each
        for each in changes
        if each.is_default and not any(text in msgspec.json.encode(each.value) for text in texts)
    ]
    options = (
        [] if secrets else [SavedArguments(changes, whole, is_complete=True, type_names=type_names)]
    )
    options.append(SavedArguments(defaults, whole, type_names=_inside(defaults, type_names)))
    fitting = (each for each in options if len(msgspec.json.encode(each)) < STEP_BYTES_MAX // 2)
    return next(fitting, None)


# -- annotations -----------------------------------------------------------------------------------


def _nested_types(kinds: list[Any]) -> Iterator[Any]:
    """Yields these annotations and their parts at any depth, also those of pydantic's models."""
    seen: list[Any] = []
    while kinds:
        for part in types.contents_of(kinds.pop()):
            if part not in seen:
                seen.append(part)
                yield part
                if is_pydantic_model(part):
                    kinds += [field.rebuild_annotation() for field in part.model_fields.values()]


def _has_validators(kind: Any) -> bool:
    """Whether decoding runs code of the user, which may change the value."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators is not None and (decorators.field_validators or decorators.model_validators):
        return True
    hooks = ("__post_init__", "__attrs_post_init__", "__pydantic_post_init__")
    is_validator = type(kind).__module__ == "pydantic.functional_validators"
    return is_validator or any(getattr(kind, each, None) for each in hooks)


def _json_keys(kind: Any) -> set[str] | None:
    """Returns the keys that objects of this annotation have, or None if they may have any."""
    members = [each for each in types.members_of(kind) if each is not type(None)]
    if not all(types.is_record(each) or types.is_typed_dict(each) for each in members):
        return None
    return {field.key for each in members for field in types.fields_of(each).values()}


def _fields_with_factories(kind: Any) -> Iterator[str]:
    """Yields the JSON keys of a record's fields whose default may differ each time."""
    cls = types.origin_of(kind)
    if not inspect.isclass(cls) or not types.is_record(cls):
        return
    if is_pydantic_model(cls):
        fields = {each.serialization_alias or name: each for name, each in cls.model_fields.items()}  # type: ignore[attr-defined]
    elif dataclasses.is_dataclass(cls):
        fields = {each.name: each for each in dataclasses.fields(cls)}
    elif issubclass(cls, msgspec.Struct):
        fields = {each.encode_name: each for each in msgspec.structs.fields(cls)}
    else:
        fields = {each.name: each for each in cls.__attrs_attrs__}  # type: ignore[attr-defined]
    for key, field in fields.items():
        if _has_factory(field) or _has_factory(field.default):
            yield key


def _has_factory(field: Any) -> bool:
    """Whether the description of a field, from any library, has a factory that is not trivial."""
    factory = getattr(field, "default_factory", None) or getattr(field, "factory", None)
    return callable(factory) and factory not in EMPTY_CONTAINERS
