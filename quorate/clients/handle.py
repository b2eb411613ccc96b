"""A reference to one submitted job: its id and the ways to follow it.

Holds no state of the job; every question goes to the cluster, so a handle never lies.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import msgspec

from ..errors import (
    Conflict,
    JobCancelled,
    JobFailed,
    JobSkipped,
    QuorateError,
    ResultTimeout,
    TooManyWaiting,
)
from .connection.blocking import now
from .current_job import CURRENT, waiting_for_others
from .durations import Duration, to_seconds
from .endless import unless_endless
from .offspring import awaited
from .resources.pieces import Stream
from .transport import Consistency
from .views import JobView, Why

if TYPE_CHECKING:
    from ..wire.durable import Name
    from ..wire.mailboxes import SentMessage
    from .client import Client
    from .resources.events import JobEvent
else:
    Client = Any  # for who asks what `Handle` is made of

R = TypeVar("R")
T = TypeVar("T")
WAIT_SECONDS = 20.0  # of one blocking request
FIRST_LOOK_SECONDS = 1.0  # then it is looked whether anybody can take the job

logger = logging.getLogger("quorate")


class Handle(msgspec.Struct, Generic[R], eq=False, gc=False):
    """One submitted job. R is what its task returns. `is_new`: whether this submission created it,
    or found it under its `key`; None for a handle that was made from an id."""

    # A struct, as thousands are made at once: in C, and the garbage collector looks at none.
    client: Client
    job_id: str
    convert: Callable[[Any], R] | None = None
    is_new: bool | None = None

    @property
    def id(self) -> str:
        """Of the job."""
        return str(self.job_id)

    def __repr__(self) -> str:
        return f"<Handle of job {self.id}>"

    def reading(self, convert: Callable[[Any], T]) -> Handle[T]:
        """The same job, whose result is read by `convert`."""
        return Handle(self.client, self.id, convert, self.is_new)

    async def job(self, *, consistency: Consistency | None = None) -> JobView:
        """The job as it is now."""
        return await self.client.jobs.get(self.id, consistency=consistency)

    async def status(self, *, consistency: Consistency | None = None) -> str:
        """pending, running, completed, failed, cancelled or skipped."""
        return (await self.job(consistency=consistency)).status

    async def why(self) -> Why:
        """What keeps the job from starting, or why it ran when it did."""
        return await self.client.jobs.why(self.id)

    def events(self) -> AsyncIterator[JobEvent]:
        """State, progress and log lines as they come, to the end of the job."""
        return self.client.jobs.events(self.id)

    def stream(self, *, step: Name | None = None, only_new: bool = False) -> Stream[R]:
        """`async for piece in job.stream()`: what the job gives to `ctx.send`, from the first piece
        on, each once and in order. Ends with the job, and raises like `result` if it has failed;
        then `stream.result` is what the task returned.

        A `Restart` comes in between when a step, or the whole job, begins again: forget what it has
        sent. A `Gap`: no node has the next pieces any more. `step`: only what this one sends.
        `only_new`: nothing that was sent before."""
        return Stream(self, self.client.transport, step, only_new=only_new)

    async def send(
        self, payload: Any = None, *, topic: str = "default", idempotency_key: str | None = None
    ) -> SentMessage:
        """Stores a message in the job's mailbox, for `ctx.receive`. Raises MailboxClosed if the
        job has ended. Calls with the same `idempotency_key` send one message."""
        return await self.client.messages.send(
            self.id, payload, topic=topic, idempotency_key=idempotency_key
        )

    @overload
    async def request(
        self,
        payload: Any = None,
        *,
        returns: type[T],
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> T: ...
    @overload
    async def request(
        self,
        payload: Any = None,
        *,
        returns: Any = Any,
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Any: ...
    async def request(
        self,
        payload: Any = None,
        *,
        returns: Any = Any,
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Sends a message and returns what the function passes to `ctx.reply`. Raises
        MessageRejected, NoReply if the job ends first, and ResultTimeout after `timeout`."""
        return await self.client.messages.request(
            self.id,
            payload,
            returns=returns,
            topic=topic,
            timeout=timeout,
            idempotency_key=idempotency_key,
        )

    @overload
    async def state(
        self, name: str, returns: type[T], *, wait: Duration | None = 0
    ) -> T | None: ...
    @overload
    async def state(self, name: str, returns: Any = Any, *, wait: Duration | None = 0) -> Any: ...
    async def state(self, name: str, returns: Any = Any, *, wait: Duration | None = 0) -> Any:
        """The latest value of `ctx.publish(name, ...)`, or None if there is none after `wait`."""
        return await self.client.messages.state(self.id, name, returns, wait=wait)

    async def cancel(self) -> JobView:
        """Cancels the job; a running one is really stopped. Conflict if it is finished."""
        return await self.client.jobs.cancel(self.id)

    async def wait(self, timeout: Duration | None = None) -> JobView:
        """The finished job, whatever its end. ResultTimeout after `timeout` (None: never).

        A job that no worker can take is a warning in the log, with what would help. A job that
        waits without a timeout for one which needs its own end gets Deadlock, or TooManyWaiting."""
        if CURRENT.get(None) is None:  # Outside of jobs, no wait can cause a deadlock.
            return await self._wait(timeout)
        with waiting_for_others(), awaited(self.client.jobs.cancel_many, self.id):
            try:
                async with unless_endless(self.client.transport, timeout, job_id=self.id):
                    return await self._wait(timeout)
            except Conflict as error:
                if error.code != TooManyWaiting.code:
                    raise
                if self.is_new:  # nobody else waits for it, and it could go on without end
                    with suppress(QuorateError):
                        await self.cancel()
                raise self._failure(error.message, TooManyWaiting.__name__, 0) from None

    def _failure(self, message: str, error_type: str | None, attempt: int) -> JobFailed:
        is_crowd = error_type == TooManyWaiting.__name__
        kind = TooManyWaiting if is_crowd else JobFailed
        return kind(message, job_id=self.id, error_type=error_type, attempt=attempt)

    async def _wait(self, timeout: Duration | None) -> JobView:
        waiter = self.client.waiter
        give_up_at = None if timeout is None else now() + to_seconds(timeout)
        longest, trouble = FIRST_LOOK_SECONDS, ""
        while True:
            left = WAIT_SECONDS if give_up_at is None else give_up_at - now()
            is_crowded = waiter.is_crowded
            seconds = max(0.0, min(WAIT_SECONDS if is_crowded else longest, left))
            view = await waiter.wait(self.id, seconds)
            if view.finished:
                return view
            if view.reason == "no_worker" and seconds > 0 and not (trouble or is_crowded):
                trouble = await self._tell_trouble(view)
            if give_up_at is not None and now() >= give_up_at:
                why = trouble or view.reason or ""
                raise ResultTimeout(f"job {self.id} is still {view.status}{why and f': {why}'}")
            longest = WAIT_SECONDS

    async def _tell_trouble(self, view: JobView) -> str:
        """What keeps workers from taking the job; told once for each task."""
        try:
            why = (await self.why()).explanation
        except QuorateError:  # an older release cannot tell
            why = f"no worker serves queue {view.queue} and runs {view.name}"
        if self.client.waiter.is_news(view.queue, view.name):
            logger.warning("job %s (%s) waits: %s", self.id, view.name, why)
        return why

    async def result(self, timeout: Duration | None = None) -> R:
        """What the task returned.

        Raises JobFailed, JobCancelled or JobSkipped for another end, ResultTimeout after
        `timeout`, AccessDenied if it is not for this key.
        """
        return await self.result_in(await self.wait(timeout))

    async def result_in(self, view: JobView) -> R:
        """The same of a job that has ended so."""
        if view.status == "cancelled":
            raise JobCancelled(self.id)
        if view.status == "skipped":
            raise JobSkipped(self.id, view.error_message)
        if view.status == "failed":
            message = view.error_message or f"job {self.id} failed"
            raise self._failure(message, view.error_type, view.attempt)
        output: Any = view.output
        if output is None:
            await self.client.transport.require_shown(self.id)
        is_typed = self.convert is not None
        output = await self.client.large_outputs.load(output, is_needed=is_typed)
        return output if self.convert is None else self.convert(output)


def reading_by(convert: Callable[[Any], T], handles: list[Handle[Any]]) -> list[Handle[T]]:
    """`reading` for handles that nobody has yet."""
    for handle in handles:
        handle.convert = convert
    return handles
