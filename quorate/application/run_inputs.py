"""The input of a workflow's run, and the part of it that each root step gets.

The input has *fields*: the keywords of the submission, and the arguments of the root steps under
the names of their parameters. A later step gets the fields that its remaining parameters name.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import UNSET, Raw, json

from ..clients import payloads
from ..clients.values.codec import Codec, types_of
from ..clients.values.comparison import is_plain
from ..clients.values.markers import validated
from ..clients.values.type_hints import signature_of
from ..clients.values.type_structure import fields_of, is_record
from ..clients.values.value_types import by_keys, describe, parse_types
from ..errors import PayloadInvalid
from ..wire.parsing.value_types import types_from_event
from .arguments.payload_binding import takes_event_fields
lazy from .arguments.function_signatures import Signature
lazy from .tasks import Task


class RunInput:
    """The arguments of `Flow.submit`, as Python passes them."""

    def __init__(self, args: tuple[Any, ...] = (), keywords: Mapping[str, Any] = {}) -> None:
        self.args = args
        self.keywords = keywords

    @property
    def is_call(self) -> bool:
        """Whether code has written the arguments as a call, and not as a payload or an event."""
        return type(self) is RunInput

    def of(self, task: Task[Any]) -> Any:
        """Returns the payload of a root step's task, or UNSET. Raises TypeError."""
        signature = task.signature()
        own = _named_by(signature, self.keywords)
        if len(self.args) == 1 and not own:
            return signature.split(self.args, {}, task.name)[0]
        return signature.payload_of(self.args, own, task.name)

    def types_for(self, task: Task[Any]) -> str:
        """Returns the types of a payload that `of` has already encoded."""
        return ""

    @property
    def whole(self) -> Any:
        """The input as one value, for a built-in task."""
        return self.args[0] if self.args else dict(self.keywords) or UNSET

    def fields(self, roots: Iterable[Task[Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for task in roots:
            found |= _arguments_in(task.signature(), self.of(task))
        return found | dict(self.keywords)

    def event_name(self, name_of: Callable[..., str], fields: Mapping[str, Any]) -> str:
        """Calls a wait's `event=` with the fields that it names, or else with the whole input."""
        names = parameter_names(name_of)
        if len(self.args) != 1 and all(each in fields for each in names):
            return name_of(*(fields[each] for each in names))
        is_one_keyword = not self.args and len(self.keywords) == 1
        return name_of(*self.keywords.values()) if is_one_keyword else name_of(self.whole)

    def untaken(self, roots: Iterable[Task[Any]], names: Collection[str]) -> list[str]:
        """Returns the keywords that no step takes. `names` are the parameters that take input."""
        if any(task.signature().extra for task in roots):
            return []
        return [each for each in self.keywords if each not in names]


class PayloadInput(RunInput):
    """A `payload=`. `names` are the parameters of all steps that take input."""

    def __init__(self, payload: Any, names: Collection[str]) -> None:
        super().__init__((), payload if type(payload) is dict else {})
        self._payload = payload
        self._names = names

    def of(self, task: Task[Any]) -> Any:
        signature = task.signature()
        if self.keywords and not self._is_one_argument(task):
            return signature.payload_of((), _named_by(signature, self.keywords), task.name)
        return signature.written_payload(self._payload, task.name)

    def _is_one_argument(self, task: Task[Any]) -> bool:
        """Returns whether a lone parameter gets the whole dict."""
        signature = task.signature()
        if signature.is_named or not signature.takes_object:
            return False
        (parameter,) = signature.parameters
        if self.keywords.keys() == {parameter.name}:
            return signature.written_payload(self._payload, task.name) is self._payload
        are_keywords = all(each in self._names for each in self.keywords)
        return not (parameter.name in self.keywords and are_keywords)

    @property
    def whole(self) -> Any:
        return self._payload

    def event_name(self, name_of: Callable[..., str], fields: Mapping[str, Any]) -> str:
        names = parameter_names(name_of)
        if len(names) > 1 or (names and names[0] in self.keywords):
            return super().event_name(name_of, fields)
        return name_of(self._payload)

    def untaken(self, roots: Iterable[Task[Any]], names: Collection[str]) -> list[str]:
        tasks = [task for task in roots if task.signature().names or task.signature().extra]
        if not tasks or any(map(self._is_one_argument, tasks)):
            return []
        return super().untaken(tasks, names)


class _TypedBody(NamedTuple):
    """The body of an event, which is not compared with the annotations of the steps."""

    value: Any


class EventInput(RunInput):
    """The event that starts a run. Its fields are `event` and `body`."""

    def __init__(self, event: str, body: Any) -> None:
        super().__init__((), {"event": event, "body": body})

    def of(self, task: Task[Any]) -> Any:
        """Returns JSON, because a body may have fields that the parameter does not declare."""
        payload = self._arguments(task)
        if payload is UNSET:
            return payload
        if isinstance(payload, Mapping) or is_plain(payload):
            return task.signature().given(payload)
        return Raw(payloads.encode_payload(payload))

    def types_for(self, task: Task[Any]) -> str:
        types = types_of(self._arguments(task))
        return "" if types is None else types_from_event(types.decode())

    def _arguments(self, task: Task[Any]) -> Any:
        signature = task.signature()
        if signature.extra or takes_event_fields(signature.names, signature.takes_object):
            return super().of(task)
        return signature.payload_of((self.whole,), {}, task.name)

    def fields(self, roots: Iterable[Task[Any]]) -> dict[str, Any]:
        body = self.keywords["body"]
        return {**self.keywords, "body": body if is_plain(body) else _TypedBody(body)}

    def event_name(self, name_of: Callable[..., str], fields: Mapping[str, Any]) -> str:
        if "body" in parameter_names(name_of):
            return super().event_name(name_of, self.keywords)
        return name_of(self.whole)

    def untaken(self, roots: Iterable[Task[Any]], names: Collection[str]) -> list[str]:
        return []


class AnyInput(RunInput):
    """Stands for the input of every run, in a manifest."""

    def event_name(self, name_of: Callable[..., str], fields: Mapping[str, Any]) -> str:
        return "computed"


def parameter_names(function: Callable[..., Any]) -> list[str]:
    """Returns the required parameters of a wait's `event=`."""
    with suppress(ValueError):  # A built-in function may have no signature.
        parameters = signature_of(function).parameters.values()
        return [each.name for each in parameters if each.default is each.empty]
    return [""]


def _named_by(signature: Signature, keywords: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value
        for name, value in keywords.items()
        if name in signature.names or signature.extra
    }


def _arguments_in(signature: Signature, payload: Any) -> dict[str, Any]:
    """Returns the arguments in a root step's payload, by name."""
    if payload is UNSET or isinstance(payload, Raw):
        return {}
    if not signature.is_named:
        return dict.fromkeys(signature.names, payload)
    cls: Any = type(payload)
    if is_record(cls):
        return {each.key: getattr(payload, each.name) for each in fields_of(cls).values()}
    return dict(payload) if isinstance(payload, Mapping) else {}


def encoded_field(task: Task[Any], name: str, value: Any) -> tuple[Raw, Any]:
    """Returns a field's JSON for the parameter `name`, and the types that the JSON loses. Raises
    PayloadInvalid if the value would change."""
    if isinstance(value, _TypedBody):
        text = payloads.encode_payload(value.value)
        return Raw(text), by_keys(describe(value.value), json.decode(text))
    codec = _codec_of(task, name)
    text = payloads.encode_payload(value)
    if codec.is_safe(value):
        return Raw(text), None
    delivery = codec.deliver_with_types(value, text)
    if delivery.lost is not None and delivery.lost.is_readable:
        codec.report(value, delivery.text, delivery.lost, f"the argument {name} of {task._title}")
    return Raw(delivery.text), delivery.types and parse_types(delivery.types)


def check_field(task: Task[Any], name: str, value: Any) -> None:
    """Raises PayloadInvalid unless the parameter accepts the value."""
    text = bytes(encoded_field(task, name, value)[0])
    try:
        _codec_of(task, name).decode(text)
    except PayloadInvalid as error:
        raise PayloadInvalid(f"the argument {name} of {task._title} is invalid: {error}") from None


def _codec_of(task: Task[Any], name: str) -> Codec:
    signature = task.signature()
    kind = signature.parameters[signature.names.index(name)].annotation
    return Codec(validated(kind), is_validated=True)
