"""What a task can do with its context so that it is done once, or waited for without a worker."""

from __future__ import annotations

import asyncio
import inspect
import typing
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from functools import partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload
from weakref import WeakKeyDictionary

from ...clients.durations import Duration, to_seconds
from ...errors import NonRetryable
from . import names
from .names import Name
from .plain import ThreadWait, WrongCall, blocks_in_threads, in_thread

if TYPE_CHECKING:
    from uuid import UUID

    from ..context import Context
    from ..tasks import Task
    from .function import Event, Function
    from .mailbox import Message
    from .questions import Answer
    from .tries import Options

P = ParamSpec("P")
R = TypeVar("R")


@blocks_in_threads
class Calls:
    """Of `Context`. The one rule: what stands between steps runs again in each attempt."""

    __slots__ = ()

    if TYPE_CHECKING:

        def function(self) -> Function: ...

    @overload
    async def run(
        self,
        name: Name,
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R: ...
    @overload
    async def run(
        self, name: Name, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    async def run(self, name: Name, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Calls the function once, whatever becomes of attempts: what it returns is on a majority
        of disks before the next line runs, and later attempts get it from there. A plain function
        runs in a thread."""
        call, returns = _step(function, args, kwargs)
        return await self.function().run(name, call, returns)

    def with_options(
        self, *, max_retries: int | None = None, timeout: Duration | None = None
    ) -> StepCaller:
        """`await ctx.with_options(max_retries=0).run(...)`: for this step. Without them a step is
        retried as often as the job says, and may take as long as that."""
        from .tries import Options

        seconds = None if timeout is None else to_seconds(timeout)
        return StepCaller(self, Options(max_retries, seconds))

    async def sleep(
        self, name: Name, duration: Duration | None = None, *, until: datetime | None = None
    ) -> None:
        """Waits for a duration, or `until` a time, which may have passed already. The function
        takes no slot meanwhile, and leaves its worker if the sleep is long."""
        if duration is not None and until is None and not isinstance(duration, datetime):
            return await self.function().sleep(name, duration)
        if duration is None and until is None:
            raise WrongCall(
                "ctx.sleep() missing 1 required positional argument: 'duration'. Write "
                'ctx.sleep("rest", "1h") or ctx.sleep("rest", until=due).'
            )
        if duration is not None or not isinstance(until, datetime):
            raise WrongCall(
                'ctx.sleep takes either a duration, as in ctx.sleep("rest", "1h"), or a datetime, '
                'as in ctx.sleep("rest", until=due).'
            )
        if until.utcoffset() is None:
            raise WrongCall(
                f"ctx.sleep got until={until}, which has no time zone, so workers could disagree "
                "about it. Pass an aware datetime, such as datetime(..., tzinfo=UTC)."
            )
        return await self.function().sleep(name, until)

    async def now(self, name: Name | None = None) -> datetime:
        """The current time in UTC. It is saved like a step, so a resumed function gets the same
        value. Calls without a name are numbered in their order."""
        function = self.function()
        now: datetime = await function.value("now", name, function.store.now, datetime)
        return now

    async def uuid(self, name: Name | None = None) -> UUID:
        """A random UUID that is saved like the value of `now`."""
        from uuid import UUID, uuid4

        made: UUID = await self.function().value("uuid", name, uuid4, UUID)
        return made

    async def random(self, name: Name | None = None) -> float:
        """A random number from 0 up to but excluding 1 that is saved like the value of `now`."""
        from random import random

        drawn: float = await self.function().value("random", name, random, float)
        return drawn

    async def patched(self, name: Name) -> bool:
        """Chooses between new and old code after a deploy. It is False for a job that had passed
        this point before the call was added, and True for all other jobs."""
        return await self.function().patched(name)

    async def event(self, name: Name, *events: str, timeout: Duration) -> Event | None:
        """The first of these events that is sent, from the creation of the job on; each once and in
        order. None when none comes in time. Without `events` the name is that of the event."""
        if not events and not isinstance(name, str):
            raise TypeError('name the events: ctx.event(("paid", 7), "paid:7", timeout="1d")')
        return await self.function().event(name, events or (str(name),), timeout)

    @overload
    async def call(self, name: Name, task: Task[R], /, *args: Any, **kwargs: Any) -> R: ...
    @overload
    async def call(self, name: Name, task: str, /, *args: Any, **kwargs: Any) -> Any: ...
    async def call(self, name: Name, task: Any, /, *args: Any, **kwargs: Any) -> Any:
        """What another task returns, as a job of its own that is submitted once; written like
        `submit`. It waits without a slot. JobFailed if that job fails for good."""
        from . import called

        return await called.call(self.function(), name, called.called(task, args, kwargs))

    def renamed(self, old: Name, new: Name) -> None:
        """Before a step that had the old name: jobs that have done it find it by the new one."""
        if asyncio._get_running_loop() is None:  # The function lives on the worker's event loop.
            self._renamed(old, new)
        else:
            self.function().rename(old, new)

    def _renamed(self, old: Name, new: Name) -> None:
        async def rename() -> None:
            self.function().rename(old, new)

        ThreadWait(typing.cast("Context", self), rename).value()

    @property
    def step_key(self) -> str:
        """Of the step that runs here, for outside systems that do nothing twice for one key: the
        same in each attempt, another one if people have the step repeated."""
        return self.function().step_key()

    @overload
    async def ask(
        self,
        question: str,
        returns: type[R],
        *,
        timeout: Duration,
        to: str | None = None,
        remind: Duration | None = None,
        text: str = "",
        name: Name | None = None,
    ) -> Answer[R] | None: ...
    @overload
    async def ask(
        self,
        question: str,
        returns: Any,
        *,
        timeout: Duration,
        to: str | None = None,
        remind: Duration | None = None,
        text: str = "",
        name: Name | None = None,
    ) -> Answer[Any] | None: ...
    async def ask(
        self,
        question: str,
        returns: Any,
        *,
        timeout: Duration,
        to: str | None = None,
        remind: Duration | None = None,
        text: str = "",
        name: Name | None = None,
    ) -> Answer[Any] | None:
        """Asks people, and returns what they answer: `value` of the type `returns`, `by` whom and
        `at` what time; None when nobody has answered in time. `to` names a channel by which they
        are told, and reminded, with a link to answer by; `text` is what they should know."""
        from .questions import ask

        return await ask(self.function(), question, returns, to, timeout, remind, text, name)

    @overload
    async def receive(
        self,
        name: Name,
        kind: type[R],
        *,
        timeout: Duration,
        topic: str | Sequence[str] = "default",
    ) -> Message[R] | None: ...
    @overload
    async def receive(
        self,
        name: Name,
        kind: Any = Any,
        *,
        timeout: Duration,
        topic: str | Sequence[str] = "default",
    ) -> Message[Any] | None: ...
    async def receive(
        self,
        name: Name,
        kind: Any = Any,
        *,
        timeout: Duration,
        topic: str | Sequence[str] = "default",
    ) -> Message[Any] | None:
        """The oldest unread message of this topic, or of these topics, in the job's mailbox.
        Returns None if none comes in time, and `timeout=0` does not wait. The payload is read as
        `kind`. A message that does not fit is rejected, and the next one is received instead."""
        from . import mailbox

        return await mailbox.receive(self.function(), name, kind, topic, timeout)

    async def reply(self, message: Message[Any] | str, value: Any = None) -> None:
        """Answers a received message, or the message with this id. Its sender gets `value`."""
        from . import mailbox

        await mailbox.reply(self.function(), message, value)

    async def reject(self, message: Message[Any] | str, reason: str) -> None:
        """Refuses a received message. A sender that waits gets MessageRejected with the reason."""
        from . import mailbox

        await mailbox.reject(self.function(), message, reason)

    async def publish(self, name: str, value: Any) -> None:
        """Sets a state that clients read with `handle.state(name)`, also while the function sleeps
        and after it has ended."""
        from . import mailbox

        await mailbox.publish(self.function(), name, value)

    async def close_mailbox(self) -> None:
        """Refuses further messages. Those that were accepted can still be received, so a function
        that closes its mailbox and then empties it leaves no message behind."""
        from . import mailbox

        await mailbox.close(self.function())

    def inheriting(
        self, *, metadata: bool = True, keys: bool = False
    ) -> AbstractContextManager[None]:
        """`with ctx.inheriting(keys=True):` says what the jobs of `ctx.call` inside the block take
        over from this job. Outside of such a block they inherit the metadata, but not the keys."""
        from .called import inheriting

        return inheriting(metadata=metadata, keys=keys)

    def part(self, *names_: Name) -> AbstractContextManager[None]:
        """`with ctx.part("invoice", 7):` puts this before the names of all steps within."""
        return names.part(*names_)


@blocks_in_threads
class StepCaller:
    """Runs steps with options of their own."""

    __slots__ = ("_calls", "_options")

    def __init__(self, calls: Calls, options: Options) -> None:
        self._calls = calls
        self._options = options

    @overload
    async def run(
        self,
        name: Name,
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R: ...
    @overload
    async def run(
        self, name: Name, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    async def run(self, name: Name, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """As `Context.run`."""
        step = _step(function, args, kwargs)
        return await self._calls.function().run(name, *step, self._options)


def _step(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Callable[[], Awaitable[Any]], Any]:
    """The call, and the type of what it returns."""
    if type(function) is not FunctionType:
        _refuse_value(function)
    is_async, returns = _kind_of(function)
    if is_async:
        return partial(function, *args, **kwargs) if args or kwargs else function, returns
    return partial(_call_plain, function, *args, **kwargs), returns


def _refuse_value(function: object) -> None:
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()  # nobody can await it any more
        raise NonRetryable(
            f"ctx.run calls the function itself, and got a value ({type(function).__name__}): "
            'write ctx.run("name", function, argument) instead of function(argument)'
        )


async def _call_plain(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    value = await in_thread(partial(function, *args, **kwargs))
    return await value if inspect.isawaitable(value) else value


def _kind_of(function: Callable[..., Any]) -> tuple[bool, Any]:
    """Whether it gives a coroutine, and what it says that it returns; Any if it does not, or nobody
    could read it from JSON."""
    is_plain = type(function) is FunctionType
    if is_plain and (known := _KINDS.get(function)) is not None:
        return known
    if is_plain and not function.__dict__:  # Lambdas and nested functions are new in each call.
        found = _KINDS[function] = inspect.iscoroutinefunction(function), _annotated(function)
        return found
    if type(function) is MethodType and type(function.__func__) is FunctionType:
        return _kind_of(function.__func__)
    is_async = inspect.iscoroutinefunction(function)
    is_async = is_async or inspect.iscoroutinefunction(_method_of(function))
    told = getattr(function, "func", getattr(function, "function", function))  # partial, Task
    told = getattr(told, "__func__", told)  # a method
    if not isinstance(told, FunctionType):
        told = _method_of(told)
    is_other = type(told) is FunctionType and told is not function
    found = is_async, _kind_of(told)[1] if is_other else _annotated(told)
    if is_plain:
        _KINDS[function] = found
    return found


# Not longer than the function itself, which may hold what a job works on.
_KINDS: WeakKeyDictionary[Any, tuple[bool, Any]] = WeakKeyDictionary()


def _method_of(function: object) -> Any:
    """That which calls this object."""
    return inspect.getattr_static(type(function), "__call__", function)


def _annotated(function: Callable[..., Any]) -> Any:
    try:
        if type(function) is FunctionType and "return" not in function.__annotations__:
            return Any
        returns = typing.get_type_hints(function).get("return", Any)
    except (NameError, TypeError, AttributeError):
        return Any
    from ...clients.payloads import is_readable

    return returns if is_readable(returns) else Any
