"""Parameters that Python fills only by position: `*rest`, and those before a `/`.

A payload has every argument by name, and `*rest` as one list. Only the call of the function turns
them back into positions.
"""

import inspect
import typing
from collections.abc import Callable
from inspect import Parameter
from typing import Any

from ...clients.values.type_hints import signature_of
from .extra_keywords import is_unpacked

BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def tuple_type(annotation: Any) -> Any:
    """Returns the type of the tuple that a `*` parameter with this annotation receives."""
    if is_unpacked(annotation):
        (inner,) = typing.get_args(annotation)
        return inner if typing.get_origin(inner) is tuple else tuple[Any, ...]
    sequence: Any = tuple
    return sequence[Any if isinstance(annotation, typing.ParamSpecArgs) else annotation, ...]


def as_named(parameter: Parameter) -> Parameter:
    """Turns `*rest: int` into `rest: tuple[int, ...] = ()`, and keeps other parameters."""
    if parameter.kind is not Parameter.VAR_POSITIONAL:
        return parameter
    annotation = tuple_type(parameter.annotation)
    return Parameter(parameter.name, Parameter.KEYWORD_ONLY, default=(), annotation=annotation)


def rest_of(function: Callable[..., Any]) -> str:
    """Returns the name of the `*` parameter, or ""."""
    parameters = signature_of(function).parameters.values()
    return next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), "")


def taking_names(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the function in a form that takes all its arguments by name."""
    parameters = signature_of(function).parameters.values()
    rest = rest_of(function)
    if not rest and all(each.kind is not each.POSITIONAL_ONLY for each in parameters):
        return function
    leading = [each for each in parameters if each.kind in BY_POSITION]

    def call(**arguments: Any) -> Any:
        args = [arguments.pop(each.name, each.default) for each in leading]
        args += arguments.pop(rest, ()) if rest else ()
        return function(*args, **arguments)

    async def call_async(**arguments: Any) -> Any:
        return await call(**arguments)

    return call_async if inspect.iscoroutinefunction(function) else call
