"""Gives deploys the real parameters of a Celery task."""

from __future__ import annotations

import inspect
from functools import lru_cache, partial
from typing import Any

from ...errors import PayloadInvalid
from ...extend import FrameworkCall
from .request import Message
from .serialization import decode


def framework_call(task: Any) -> FrameworkCall:
    function = task.run
    if not inspect.isroutine(function):  # It may be a mock, or an object that cannot be hashed.
        function = _any_arguments
    return _cached_call(function)


def call_by_name(task: Any, contract: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Calls a task in this process, with the names that its arguments have in `contract`. If the
    task lacks one of those names, only an application without a name passes them by position."""
    try:
        positional, by_name = framework_call(task).rebound(contract, args)
        if by_name:
            task.check_arguments(positional, by_name | kwargs)
    except (PayloadInvalid, TypeError) as error:
        if task.app.quorate_application is not None:
            raise TypeError(
                f"this call of {task.name} was written for other parameters: {error}"
            ) from None
        positional, by_name = args, {}
    return task(*positional, **(by_name | kwargs))


def _any_arguments(*args: Any, **kwargs: Any) -> None:
    """Stands for a task whose parameters are unknown."""


@lru_cache(maxsize=10_000)
def _cached_call(function: Any) -> FrameworkCall:
    options = getattr(function, "pydantic_options", None)
    convert = None if options is None else partial(_as_model, options)
    return FrameworkCall(function, adds_arguments=_adds_arguments, convert=convert)


def _adds_arguments(message: Message) -> bool:
    has_results = len(message.all_args) > len(message.args)
    return has_results or message.about is not None or message.event is not None


def _as_model(options: dict[str, Any], annotation: Any, value: Any) -> Any:
    from .registry import model_in  # The registry imports this module through `Task`.

    model = model_in(annotation)
    return (
        value if model is None or value is None else model.model_validate(decode(value), **options)
    )
