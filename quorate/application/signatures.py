"""How a function takes its arguments: where the context goes, and how a submission that is written
like a call becomes one payload.

What such a call means follows from the function and from how it is written, never from the values:
they may come from whoever fills in a form.
"""

from __future__ import annotations

import inspect
import logging
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import NoneType
from typing import Any

import msgspec
from msgspec import UNSET

from ..clients import payloads
from ..clients.requests import SubmitOptions
from ..errors import TaskDefinitionError
from ..wire.parsing.payload import ALONE, NAMED, marked
from .annotations import header_of
from .binding import Bind, bind, is_ended_job, members_of
from .context import Context

logger = logging.getLogger("quorate")

# Without the latest: a function may have had a parameter of that name before.
OPTIONS = frozenset(SubmitOptions.__annotations__) - {"outbox"}
BATCH_RULE = (
    "the function of a batch has one parameter, the list of what its jobs were submitted with"
)


class Signature(msgspec.Struct, frozen=True):
    """Of one function. `names`: its parameters without the context; the first `positional` of them
    may be given by position.

    `bind` reads what a worker gets. `check` says whether the function can be submitted with it;
    `check_early` goes without the `job: EndedJob` that the cluster adds when that job has ended.

    `is_named`: the payload holds the arguments by name. `needs_names`: no single value will do, so
    an object can be nothing else than all of them. `is_told_alone`: one value will do, and might be
    taken for all of them. `needed`: the names without a default. `asks_for_nothing`: it runs
    without a payload, and cannot take what the cluster says of other jobs. `read_all`
    and `read_one`: see `Binding`."""

    context: str | None
    bind: Bind
    check: Bind
    check_early: Bind
    returns: Any
    names: tuple[str, ...] = ()
    positional: int = 0
    is_named: bool = False
    is_told_alone: bool = False
    needs_names: bool = False
    does_with_one: bool = False
    needed: tuple[str, ...] = ()
    asks_for_nothing: bool = False
    read_all: payloads.Decoder | None = None
    read_one: payloads.Decoder | None = None

    def marked(self, payload: bytes) -> bytes:
        """The payload with what a worker has to know that has another release of the function."""
        if not self.names:  # only an empty one is left, which old workers know by its two letters
            return payload
        return marked(payload, NAMED if self.is_named else ALONE)

    def split(
        self, args: Sequence[Any], given: Mapping[str, Any], owner: str
    ) -> tuple[Any, dict[str, Any]]:
        """The payload and the options of a submission that was written like a call, or has
        `payload=` for all arguments in one piece. Raises TypeError like a call."""
        if len(args) == 1 and not self.is_named and not (given and given.keys() & self.names):
            return args[0], dict(given)  # most submissions
        if "payload" in given and "payload" not in self.names:
            return self._whole(args, given, owner)
        named = {name: value for name, value in given.items() if name in self.names}
        if not args and not named:
            return UNSET, dict(given)
        if self._is_whole(args, named, owner):
            return args[0], dict(given)
        if len(args) > self.positional:
            raise TypeError(
                f"{owner} takes {self.positional} arguments by position, but {len(args)} were given"
            )
        options = {name: value for name, value in given.items() if name not in self.names}
        for name, value in zip(self.names, args, strict=False):
            if name in named:
                if name not in OPTIONS:
                    raise TypeError(f"{owner} got two values for {name}")
                options[name] = named[name]  # the argument has its value, so this is the option
            named[name] = value
        for name in named:
            if name in OPTIONS and name not in self.names[: len(args)]:
                place = f"in payload={{{name!r}: ...}}" if self.is_named else "by position"
                raise TypeError(
                    f"{owner}: {name} is an argument and an option of the job, too: give the "
                    f"argument {place}, and the option as with_options({name}=...)"
                )
        if not self.is_named:
            return named[self.names[0]], options
        if self.is_told_alone and self.might_be_all(args):
            _warn(owner, self.names[0])
        return {name: named[name] for name in self.names if name in named}, options

    def _whole(
        self, args: Sequence[Any], given: Mapping[str, Any], owner: str
    ) -> tuple[Any, dict[str, Any]]:
        options = {name: value for name, value in given.items() if name != "payload"}
        others = sorted(options.keys() & set(self.names) - OPTIONS)
        if args or others:
            raise TypeError(
                f"{owner}: payload= has all arguments in one piece, so give no others "
                f"({', '.join(others) or 'by position'})"
            )
        return given["payload"], options

    def _is_whole(self, args: Sequence[Any], named: Mapping[str, Any], owner: str) -> bool:
        is_alone = self.needs_names and len(args) == 1 and named.keys() <= OPTIONS
        is_whole = is_alone and _is_object(args[0])
        if is_whole and self.does_with_one:
            _warn_of_whole(owner, self.names[0])
        return is_whole

    def might_be_all(self, args: Sequence[Any]) -> bool:
        """Whether earlier releases would have taken this value for all arguments."""
        value = args[0] if args else None
        return (
            isinstance(value, Mapping)
            and self.is_named
            and "payload" not in self.names
            and len(value) > 0
            and all(name in value for name in self.needed)
            and all(name in self.names for name in value)
        )

    def given(self, payload: Any) -> Any:
        """For a request, with what `marked` says if it is an object."""
        if not isinstance(payload, Mapping):
            return payload
        return msgspec.Raw(self.marked(payloads.encode(payload)))

    def handed(self, value: Any) -> Any:
        """The payload of a call with one value, which may be a reference to what a job returns.
        UNSET: the value itself."""
        is_needed = self.is_named and self.is_told_alone
        return self.given({self.names[0]: value}) if is_needed else UNSET


def _is_object(value: Any) -> bool:
    """Whether it is an object in JSON: a mapping, a dataclass, a model, the text of one."""
    if isinstance(value, (str, int, float, list, tuple, NoneType)):
        return False  # most values
    return isinstance(value, Mapping) or payloads.encode(value).lstrip()[:1] == b"{"


@cache
def _warn_of_whole(owner: str, name: str) -> None:
    """Programs were written like this before there was `payload=`. Where the value is anybody's, he
    sets the other arguments, too."""
    logger.warning(
        "task %s: an object that was submitted is taken for all arguments in one piece, as %s can "
        "be none; say so with payload=..., and check what comes from others",
        owner,
        name,
    )


@cache
def _warn(owner: str, name: str) -> None:
    """Once for each task: the values may be anybody's."""
    logger.warning(
        "task %s: a mapping that was submitted is the argument %s, though it looks like all "
        "arguments in one piece; these are submitted with payload=...",
        owner,
        name,
    )


def parameters_of(function: Callable[..., Any], name: str) -> list[inspect.Parameter]:
    """Raises TaskDefinitionError if one has no name that a payload could give."""
    parameters = list(header_of(function).parameters.values())
    for parameter in parameters:
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise TaskDefinitionError(
                f"task {name}: parameter {parameter} cannot be filled from a payload"
            )
    return parameters


def read_signature(function: Callable[..., Any], name: str) -> Signature:
    hints = _hints_of(function, name)
    parameters = parameters_of(function, name)
    context = next((p.name for p in parameters if is_context(p.name, hints)), None)
    takes = [p for p in parameters if p.name != context]
    binding = early = bind(takes, hints, f"task {name}")
    told = [p for p in takes if is_ended_job(hints.get(p.name))]  # by the cluster
    if any(p.name == "job" for p in told):
        takes_early = [p.replace(default=None) if p.name == "job" else p for p in takes]
        early = bind(takes_early, hints, f"task {name}")
    own = [p for p in takes if p not in told]
    needed = tuple(p.name for p in own if p.default is p.empty)
    is_named = len(takes) > 1 or bool(told)
    takes_any = any(p.name == "job" for p in takes) or (binding.takes_object and not is_named)
    returns = hints.get("return", Any)
    positional = sum(p.kind is p.POSITIONAL_OR_KEYWORD for p in takes)
    return Signature(
        context,
        binding.read,
        binding.check,
        early.check,
        returns if payloads.is_readable(returns) else Any,
        names=tuple(p.name for p in takes),
        positional=positional,
        is_named=is_named,
        is_told_alone=len(needed) < 2 and binding.takes_object and bool(own),
        needs_names=len(needed) > 1 or (is_named and not (binding.takes_object and positional)),
        does_with_one=len(needed) < 2 and bool(own),
        needed=needed,
        asks_for_nothing=not (needed or told or takes_any),
        read_all=binding.read_all,
        read_one=binding.read_one,
    )


def _hints_of(function: Callable[..., Any], name: str) -> dict[str, Any]:
    try:
        return typing.get_type_hints(function)
    except (NameError, TypeError) as error:
        raise TaskDefinitionError(f"task {name}: cannot resolve its annotations: {error}") from None


def read_batch_signature(function: Callable[..., Any], name: str) -> Signature:
    """Of a function that takes a list, as each of its jobs is submitted: with one item of it."""
    whole = read_signature(function, name)
    if whole.context is not None or len(whole.names) != 1:
        raise TaskDefinitionError(f"task {name}: {BATCH_RULE}")
    hints = typing.get_type_hints(function)
    (parameter,) = header_of(function).parameters.values()
    items = hints.get(parameter.name, list)
    if items is not Any and typing.get_origin(items) not in (None, list, Sequence):
        raise TaskDefinitionError(f"task {name}: {parameter} of a batch is a list")
    hints[parameter.name] = (*typing.get_args(items), Any)[0]
    binding = bind([parameter], hints, f"task {name}")
    returns = (*typing.get_args(whole.returns), Any)[0] if whole.returns else None
    return Signature(
        None, binding.read, binding.check, binding.check, returns, whole.names, positional=1,
        is_told_alone=binding.takes_object, read_all=binding.read_all,
    )  # fmt: skip


def is_context(name: str, hints: Mapping[str, Any]) -> bool:
    if name not in hints:
        return name == "ctx"
    kinds = members_of(hints[name])
    return any(isinstance(kind, type) and issubclass(kind, Context) for kind in kinds)
