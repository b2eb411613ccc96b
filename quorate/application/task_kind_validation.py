"""The `kind` of a task, which decides where its function runs."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal

from .. import extension_registry
from ..errors import TaskDefinitionError
from ..wire import decoders

Kind = Literal["async", "thread", "process", "container", "kubernetes", "ray", "dask"]
ENGINE_KINDS = ("container", "kubernetes", "ray", "dask")  # An external engine runs these.
OURS = ("command", "payload", "job")  # payload fields that Quorate fills in


def resolve_kind(
    function: Callable[..., Any], asked: Kind | None, runs_in: Mapping[str, Any] | None
) -> Kind:
    """Validates the requested kind, or chooses the default. Raises TaskDefinitionError."""
    is_async = inspect.iscoroutinefunction(function)
    if asked == "async" and not is_async:
        raise TaskDefinitionError(
            f"{function.__name__} is not `async def`, so it runs in a thread and cannot have "
            'kind="async": remove `kind`'
        )
    if asked in ("thread", "process") and is_async:
        raise TaskDefinitionError(
            f"{function.__name__} is `async def`, so it cannot be a {asked} task: remove `kind`, "
            "or use a plain `def`"
        )
    if asked in ENGINE_KINDS:
        _check_runs_in(function.__name__, asked, runs_in or {})
    elif runs_in is not None:
        raise TaskDefinitionError(f"runs_in applies only to the kinds {', '.join(ENGINE_KINDS)}")
    elif asked not in (None, "async", "thread", "process"):
        raise TaskDefinitionError(
            f"unknown kind {asked!r}: use async, thread, process, {' or '.join(ENGINE_KINDS)}"
        )
    return asked or ("async" if is_async else "thread")


def _check_runs_in(name: str, kind: str, runs_in: Mapping[str, Any]) -> None:
    """Validates `runs_in` against the payload of the engine's built-in task."""
    import msgspec

    if reserved_fields := [each for each in OURS if each in runs_in]:
        raise TaskDefinitionError(
            f"task {name}: runs_in cannot have {reserved_fields[0]}, because Quorate sets it to "
            "run the function. Leave it out"
        )
    try:
        decoders.convert(
            {"command": ["python"], **runs_in}, extension_registry.hook(f"{kind}.payload")
        )
    except msgspec.ValidationError as error:
        raise TaskDefinitionError(
            f'the option runs_in of {name} is invalid for kind="{kind}": {error}'
        ) from None
