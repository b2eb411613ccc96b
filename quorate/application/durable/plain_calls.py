"""Calls that return values. Made by tests/quorate/make_sync_types.py."""

import asyncio
import inspect
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from functools import partial
from types import FunctionType, MethodType, NoneType
from typing import TYPE_CHECKING, Any, overload
from weakref import WeakKeyDictionary, WeakSet
lazy from uuid import UUID
from ...clients.durations import Duration, to_seconds
from ...clients.payloads import is_decodable
from ...clients.values.codec import Unusable
from ...clients.values.type_hints import return_type_of, signature_of
from ...errors import NonRetryable, PayloadInvalid
from ...utils.coroutine_marks import MaybeAsync
from . import step_names as names
from .calls_from_sync_functions import ThreadWait, WrongCall, blocks_in_threads
from .mistakes import as_bug, mistake
from .step_calls import run_async_step, run_plain_step
from .step_names import Name
from .step_threads import STEP
from .task_scope import SHIELDED
lazy from ...clients.handle import Handle
lazy from ...clients.job_request_builder import Retry
lazy from ...clients.resources.workflows import Run
lazy from ..chains import Chain, Group
lazy from ..context import Context
lazy from ..tasks import Task
lazy from ..workflow_functions import Flow
lazy from . import submitting_steps
lazy from .function_attempt import Event, Function
lazy from .mailbox import Message
lazy from .questions import Answer
lazy from .sleeps_and_waits import seconds_to_wait
lazy from .step_retries import NO_OPTIONS, Options
lazy from .step_store_interface import Store
SUBMIT_METHODS = ('submit', 'submit_sync', 'submit_many', 'submit_many_sync')
_AWAITABLES = (Awaitable, Coroutine, asyncio.Future, asyncio.Task)
lazy from ...clients.sync import SyncHandle, SyncRun

class PlainDurableMethods:

    @overload
    def run[**P, R](self, name: Name, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        ...

    @overload
    def run[**P, R](self, name: Name, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        ...

    def with_options(self, *, max_retries: int | None=None, retry: Retry | str | Mapping[str, Any] | None=None, timeout: Duration | None=None, progress_timeout: Duration | None=None, undo: Callable[[Any], Any] | None=None, undo_retries: int | None=None) -> PlainStepCaller:
        """Sets options for one step: `await ctx.with_options(max_retries=0).run(...)`.

Args:
    max_retries: How often the step is retried. Defaults to the job's `max_retries`.
    retry: The backoff between the tries of this step, in place of the job's: a `Retry`, or
        the name of a strategy.
    timeout: The time limit of each try. By default only the job's timeout applies.
    progress_timeout: A try fails with `TimeoutError` if it makes no progress for this
        long. `ctx.progress`, `ctx.checkpoint` and `ctx.send` restart the timer.
    undo: A function that compensates for the step. It is called with the step's result, as
        a step of its own, if the job is cancelled or fails permanently.
    undo_retries: How often the undo is retried. By default it keeps trying for about a day."""
        ...

    def uninterrupted(self) -> AbstractContextManager[None]:
        """Makes the job's cancellation or deadline wait for the end of a block, as in
`with ctx.uninterrupted():`."""
        ...

    def sleep(self, name: Name, duration: Duration | None=None, *, until: datetime | None=None) -> None:
        """Waits for a duration, or `until` a time, which may have passed already. The function
takes no slot meanwhile, and leaves its worker if the sleep is long."""
        ...

    def now(self, name: Name | None=None) -> datetime:
        """Returns the current time in UTC. It is saved like a step, so a resumed function gets the
same value. Calls without a name are numbered in their order."""
        ...

    def uuid(self, name: Name | None=None) -> UUID:
        """Returns a random UUID. It is saved, so a resumed function gets the same value."""
        ...

    def random(self, name: Name | None=None) -> float:
        """Returns a random number in [0, 1). It is saved, so a resumed function gets the same
value."""
        ...

    def patched(self, name: Name) -> bool:
        """Chooses between new and old code after a deploy. It is False for a job that had passed
this point before the call was added, and True for all other jobs."""
        ...

    def event(self, name: Name, *events: str, timeout: Duration) -> Event | None:
        """Waits for an event that is sent after the job's creation.

The job receives each event once, in order.

Args:
    name: The name of the wait. Without `events`, it is also the name of the event.
    *events: The names of the events. The first to arrive ends the wait.
    timeout: How long to wait.

Returns:
    The event, or None after the timeout."""
        ...

    @overload
    def call[R](self, name: Name, task: Task[R], /, *args: Any, **kwargs: Any) -> R:
        ...

    @overload
    def call(self, name: Name, task: str, /, *args: Any, **kwargs: Any) -> Any:
        ...

    @overload
    def submit[R](self, name: Name, task: Task[R], /, *args: Any, **kwargs: Any) -> SyncHandle[R]:
        ...

    @overload
    def submit(self, name: Name, task: str, /, *args: Any, **kwargs: Any) -> SyncHandle[Any]:
        ...

    @overload
    def submit(self, name: Name, task: Flow | Chain | Group, /, *args: Any, **kwargs: Any) -> SyncRun:
        ...

    def renamed(self, old: Name, new: Name) -> None:
        """Declares that a step or wait was renamed, so that code with either name finds its
result. Call it before the step."""
        ...

    def added(self, *names_: Name) -> None:
        """Declares new steps or waits, which then also run in jobs that have passed this point.
Call it before them. A name also covers the longer names that begin with it."""
        ...

    def removed(self, *names_: Name) -> None:
        """Declares that steps or waits were removed, together with their undos. Call it in their
place. A name also covers the longer names that begin with it."""
        ...

    @property
    def step_key(self) -> str:
        """An idempotency key of the running step, for external systems. It is the same in every
attempt and after a retry by hand. It changes if the step was undone, or if a retry from a
step names it or drops its result. Raises LookupError outside a step."""
        ...

    @overload
    def ask[R](self, question: str, returns: type[R], *, timeout: Duration, to: str | None=None, remind: Duration | None=None, text: str='', name: Name | None=None) -> Answer[R] | None:
        ...

    @overload
    def ask(self, question: str, returns: Any, *, timeout: Duration, to: str | None=None, remind: Duration | None=None, text: str='', name: Name | None=None) -> Answer[Any] | None:
        ...

    def confirm(self, question: str, *, timeout: Duration, to: str | None=None, remind: Duration | None=None, text: str='', name: Name | None=None) -> bool:
        """Asks a person a yes-or-no question. Returns True for Yes, and False for No or after the
timeout. The arguments are those of `ask`."""
        ...

    @overload
    def receive[R](self, name: Name, kind: type[R], *, timeout: Duration, topic: str | Sequence[str]='default') -> Message[R] | None:
        ...

    @overload
    def receive(self, name: Name, kind: Any=Any, *, timeout: Duration, topic: str | Sequence[str]='default') -> Message[Any] | None:
        ...

    def reply(self, message: Message[Any] | str, value: Any=None) -> None:
        """Answers a received message, or the message with this id. Its sender gets `value`."""
        ...

    def reject(self, message: Message[Any] | str, reason: str) -> None:
        """Refuses a received message. A sender that waits gets MessageRejected with the reason."""
        ...

    def publish(self, name: str, value: Any) -> None:
        """Sets a state that clients read with `handle.state(name)`, also while the function sleeps
and after it has ended."""
        ...

    def close_mailbox(self) -> None:
        """Refuses further messages. Those that were accepted can still be received, so a function
that closes its mailbox and then empties it leaves no message behind."""
        ...

    def metadata(self) -> dict[str, str]:
        """Returns a copy of the job's metadata, including the entries that it has inherited. Any
task can call it. The first call of an attempt asks the cluster. An operator can change
metadata, so read it in a step if the path of a durable function depends on it. An undo or
follow-up job has only its own metadata, and not that of the job that it follows."""
        ...

    def inheriting(self, *, metadata: bool=True, keys: bool=False) -> AbstractContextManager[None]:
        """Sets what the jobs of `ctx.call` inherit from this job inside a block, as in
`with ctx.inheriting(keys=True):`. Outside of such a block they inherit the metadata, but
not the keys."""
        ...

    def streaming(self) -> AbstractContextManager[None]:
        """Passes the pieces of the jobs that `ctx.call` starts inside a block to the readers of
this job's stream, as in `with ctx.streaming():`. The name of the call is their step."""
        ...

    def part(self, *names_: Name) -> AbstractContextManager[None]:
        """Prefixes the names of all steps in a block: `with ctx.part("invoice", 7):`."""
        ...
class PlainStepCaller:

    @overload
    def run[**P, R](self, name: Name, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        ...

    @overload
    def run[**P, R](self, name: Name, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        ...
