"""A `task.job(...)` that lacks one argument. In a chain, that argument is the previous result."""

from collections.abc import Mapping
from typing import Any, NoReturn, Self

from ..clients.job_request_builder import JobRequest
from ..clients.values.type_hints import hints_of
from ..errors import PayloadInvalid
from .arguments.function_signatures import read_signature
from .arguments.payload_binding import is_ended_job
lazy from .tasks import Task

PREVIOUS_RESULT = sentinel("PREVIOUS_RESULT")
CALL = "call"  # Under this name, a complete job with room for another argument keeps its call.


class IncompleteJob:
    """Takes the place of a `JobRequest`. Any use outside a chain raises the call's error.

    Attributes:
        task: The task, with the options of the call.
        parameter: The parameter that gets the previous result.
        arguments: The other arguments, by name.
    """

    def __init__(
        self, task: Task[Any], parameter: str, arguments: dict[str, Any], error: PayloadInvalid
    ) -> None:
        self.task = task
        self.name = task.name
        self.parameter = parameter
        self.arguments = arguments
        self._message = str(error)
        self._follow_up_call: tuple[tuple[Any, ...], Mapping[str, Any]] | None = None

    @classmethod
    def of(
        cls,
        task: Task[Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        error: PayloadInvalid,
    ) -> Self | None:
        """Returns None unless one more argument, in the first position, completes the call."""
        signature = task.signature()
        given = {*signature.names[: min(len(args), signature.positional)], *kwargs}
        missing = [name for name in signature.needed if name not in given]
        if len(missing) != 1:
            return None
        link = cls._with_gap(task, signature.names[0] if args else missing[0], args, kwargs, error)
        if link is not None and missing == ["job"] and "job" not in hints_of(task.function):
            link._follow_up_call = (args, kwargs)
        return link

    def _as_follow_up(self) -> JobRequest | Self:
        """Returns the request, if the call lacks only the `job` that the cluster fills in."""
        if self._follow_up_call is None:
            return self
        signature = read_signature(self.task.function, self.name, comes_later="job")
        return self.task._request_from_arguments(*self._follow_up_call, signature.check_early)

    @classmethod
    def of_complete(cls, request: JobRequest) -> tuple[Self, int] | None:
        """Returns a complete job as it would be with the previous result as its first argument, and
        how many positional arguments that moves. Returns None if there is no room for it."""
        if CALL not in vars(request):
            return None
        task, args, kwargs = vars(request)[CALL]
        first = task.signature().parameters[:1]
        if not first or is_ended_job(first[0].annotation):
            return None
        if first[0].name in kwargs:
            return None
        error = PayloadInvalid(f"the link {task.name} has no link before it")
        link = cls._with_gap(task, first[0].name, args, kwargs, error)
        return None if link is None else (link, len(args))

    @classmethod
    def _with_gap(
        cls,
        task: Task[Any],
        parameter: str,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        error: PayloadInvalid,
    ) -> Self | None:
        signature = task.signature()
        if "payload" in kwargs and "payload" not in signature.names:
            return None
        if args or parameter == signature.rest:
            args = (PREVIOUS_RESULT, *args)
        else:
            kwargs = {**kwargs, parameter: PREVIOUS_RESULT}
        try:
            payload, options = signature.split(args, kwargs, task.name)
        except TypeError:
            return None
        arguments = payload if signature.is_named else {parameter: payload}
        if not arguments.keys() >= {*signature.needed}:
            return None
        del arguments[parameter]
        return cls(task.with_options(**options), parameter, arguments, error)

    def job(self) -> NoReturn:
        raise PayloadInvalid(self._message)

    def __getattr__(self, name: str) -> NoReturn:
        if name not in JobRequest.__struct_fields__:
            raise AttributeError(name)
        self.job()
