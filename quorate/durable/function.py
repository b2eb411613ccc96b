"""One attempt of a durable function: finds what earlier ones have done, and does the rest once."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import Context as Variables
from contextvars import ContextVar
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from .. import payloads, secret
from ..durations import Duration, to_seconds
from ..wire.durable import STEPS_MAX, MoveAnswer, StepView
from ..wire.parsing.payload import given
from . import names, raised, sending
from .names import Name, StepNameError
from .past import SLEPT, Past
from .recall import Recall
from .results import StepRefused, decoder_of, read_as, text_of
from .store import LOST, Said, Store, held
from .tries import NO_OPTIONS, Options, Tries
from .waits import Waits

if TYPE_CHECKING:
    from ..context import Context

STEP: ContextVar[bytes | None] = ContextVar("quorate_step", default=None)  # that runs here
# There is no room now for what was saved, or called.
FULL = ("steps_full", "queue_full", "memory_full", "too_busy", "quota_exceeded", "overloaded")
FULL_PAUSE_SECONDS = 5.0
ENDS = ("completed", "failed", "slept", "missed")  # after which the code goes on
REFUSED_SECONDS = 0.1  # until a function that is over here hears so: it may ask in a loop
SECONDS_MIN = 0.001  # of a wait that has an end
NUMBERS = 1_000_000  # waits of one attempt

Call = Callable[[], Awaitable[Any]]


class Event(NamedTuple):
    """What ended a wait for events."""

    name: str
    payload: Any


class Function:
    """Lives on the worker's event loop."""

    def __init__(self, context: Context, store: Store) -> None:
        self._context = context
        self.store = store
        self.used: set[bytes] = set()
        self._past = Past(store)
        self._tasks: set[asyncio.Task[None]] = set()  # the loop keeps none alive
        self._recall = Recall(self._past.saved)
        self._live = Recall({})  # what ends now, beside others
        self._knows_past = False
        self._saving: dict[bytes, asyncio.Future[None]] = {}  # ends, until the store has answered
        self._looking = asyncio.Lock()
        self._asking_for_room = asyncio.Lock()
        self._room_asked_at = -math.inf
        self._last_wait = context.attempt * NUMBERS
        self.calls = 0  # that have begun
        self.open = 0  # of them
        self._failed: list[BaseException] = []  # raised for good by steps
        self._is_new = False  # it has begun what no earlier attempt had saved
        self._held: list[str] = []  # of its log
        self.expects_past = False  # there is some, which was not read yet
        self.waits = Waits(context, self, store)
        store.listen(self._listen)

    # -- what is there ---------------------------------------------------------------------------

    async def look(self) -> None:
        """Something may have ended that was waited for."""
        async with self._looking:
            before: list[asyncio.Future[None]] = []  # that come first, as in later attempts
            for key, is_told in await self._past.look():
                if key in self._saving:
                    before.append(self._saving[key])
                elif is_told:
                    if before:
                        await asyncio.wait(before)
                    self.waits.tell(key)

    def _listen(self) -> None:
        self.waits.look_at_clock()
        task = asyncio.get_running_loop().create_task(self.look(), context=Variables())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @property
    def known(self) -> int:
        """How many things have ended, as far as this attempt knows."""
        return self._past.seen + self._past.own

    @property
    def told(self) -> int:
        """How many of them were ended by others."""
        return self._past.told

    def silences(self, line: str = "") -> bool:
        """Whether an earlier attempt has said this, too, as all that was done here so far was done
        before. What follows the last saved step may be new, so it is kept until that is known."""
        if self._is_new or not (self._past.seen or self.expects_past):
            return False
        if line and not self._past.saved:
            self._held.append(line)
        return True

    def held(self) -> list[str]:
        """Lines that are new after all, as the attempt has ended."""
        held, self._held = self._held, []
        return held

    # -- calls -----------------------------------------------------------------------------------

    async def _begin(self, name: Name) -> bytes:
        """The key of a name that is used for the first time."""
        key = names.key_of(name)
        if self._is_lost:
            await self._refuse()
        if key in self.used:
            raise StepNameError(
                f"two steps are named {names.shown(key)!r}: a result is found by its name, so name "
                'in it what the step is about, as in ("mail", address)'
            )
        self.used.add(key)
        if not self._knows_past:
            try:
                await self._read_past()
            except asyncio.CancelledError:
                self.used.discard(key)
                raise
        return key

    async def _read_past(self) -> None:
        await self._past.ready()
        self.waits.holds = self._past.holds
        if not (self._past.seen or self._past.opened):
            await self._wait_for_room()  # The room that is left is for functions that have begun.
        self._knows_past = True
        if self.expects_past:
            self.expects_past = False
            self._held = [] if self._past.seen else self._held

    async def _wait_for_room(self) -> None:
        """Returns when the cluster can save another step. This is a wait like any other: it takes
        no slot, and the function may leave its worker. Clean-up after a cancellation goes on."""
        while (pause := self._past.room_pause_seconds) and not self._context.cancelled:
            since = self.store.time()
            await self.waits.until(since + pause)
            async with self._asking_for_room:  # One request serves all parallel steps.
                if self._room_asked_at <= since:
                    await self.look()
                    self._room_asked_at = self.store.time()

    @property
    def _is_lost(self) -> bool:
        return self.waits.has_left or self._context.stop_reason == "lost"

    async def _refuse(self) -> NoReturn:
        await asyncio.sleep(REFUSED_SECONDS)
        raise asyncio.CancelledError("another attempt goes on with this job")

    def _take(self, key: bytes, kind: str) -> StepView | None:
        """What is saved under this name."""
        if (found := self._past.saved.pop(key, None)) is None:
            return None
        before = found.kind if found.kind in ("step", "sleep") else "wait"
        if before != kind:
            raise StepRefused(
                f"{names.shown(key)!r} was the name of a {before} when this job came by here, and "
                f"is that of a {kind} now: give this one a name of its own"
            )
        return found

    async def _go_on(self) -> None:
        """What comes now is new."""
        await self._recall.over()
        if not self._is_new:
            self._is_new = True
            self._held.clear()

    def rename(self, old: Name, new: Name) -> None:
        """See `Context.renamed`."""
        self._past.rename(old, new)

    def step_key(self) -> str:
        """See `Context.step_key`. Ids of jobs return after a restore, times do not."""
        key = STEP.get()
        if key is None:
            raise LookupError("no step runs here: a key belongs to what ctx.run calls")
        job = f"{self._context.job_id} {self._past.created_at} {self._past.restarts} "
        told = job.encode() + self._past.first_name(key)
        return blake2b(told, digest_size=16).hexdigest()

    async def begin_again(self, payload: Any) -> MoveAnswer:
        """The attempt is over: see `BeginAgain`."""
        value = Raw(given(secret.resolved_payload(payloads.encode(payload))))
        return await self.store.say(Said("again", value=value))

    def fail_for_good(self, error: BaseException) -> NoReturn:
        """Raises what later attempts would raise, too."""
        self._failed.append(error)
        raise error

    def has_raised(self, error: BaseException) -> bool:
        """Whether a step has failed with it for good, so that another attempt would do the same."""
        if isinstance(error, BaseExceptionGroup):
            return any(map(self.has_raised, error.exceptions))
        return any(error is each for each in self._failed)

    async def say(self, said: Said) -> MoveAnswer:
        """Raises StepRefused for what is never taken; waits while there is no room."""
        while True:
            if self._is_lost:
                await self._refuse()
            has_company = self.open > 1 and said.kind in ENDS
            answer = await (self._save(said) if has_company else self.store.say(said))
            if answer.code in ("", "news"):
                if answer.number:
                    self._past.room_pause_seconds = answer.room_pause_seconds
                has_missed = self._past.was_saved(answer.number)
                if answer.number and said.kind in ENDS:
                    if has_missed and has_company:
                        with self._live.keeping(answer.number):  # others end meanwhile
                            await self.look()
                    if self._has_company:
                        await self._live.turn(answer.number)
                return answer
            if answer.code in FULL:
                await self._pause_after_refusal(said)
                continue
            if answer.code == "again":  # something else that was said with it was refused
                continue
            if answer.code in LOST:
                await self._context.wait_cancelled()  # the worker will hear that it is lost
                raise asyncio.CancelledError(answer.detail)
            raise StepRefused(f"{names.shown(said.name)!r}: {answer.detail}")

    async def _pause_after_refusal(self, said: Said) -> None:
        """The function gives up its slot meanwhile: the jobs that hold the room may need it."""
        if said.kind == "call":
            await self.waits.until(self.store.time() + FULL_PAUSE_SECONDS)
            return
        self._context.waits(+1)
        try:
            await asyncio.sleep(FULL_PAUSE_SECONDS)  # A result would be lost if the function left.
        finally:
            self._context.waits(-1)

    async def _save(self, said: Said) -> MoveAnswer:
        saved = self._saving[said.name] = asyncio.get_running_loop().create_future()
        try:
            return await self.store.say(said)
        finally:
            del self._saving[said.name]
            saved.set_result(None)

    @property
    def _has_company(self) -> bool:
        """What ends beside others goes on in the order that is saved, and some turns apart: so a
        race has the winner that later attempts will find."""
        return self.open > 1 or self._live.is_giving

    # -- steps -----------------------------------------------------------------------------------

    async def run(self, name: Name, call: Call, returns: Any, options: Options = NO_OPTIONS) -> Any:
        """What `call` returns, once, whatever becomes of attempts."""
        if STEP.get() is not None:
            return await call()  # it is a part of the step around it
        key = await self._begin(name)
        with _Call(self, key):
            decode = decoder_of(returns)
            found = self._take(key, "step")
            if found is None or found.status == "retrying":
                return await self._try(key, call, decode, options, found)
            await self._recall.turn(found.number)
            if found.status == "failed":
                self.fail_for_good(raised.made_again(found.result))
            return read_as(decode, bytes(found.result), key)

    async def _try(
        self,
        key: bytes,
        call: Call,
        decode: payloads.Decoder,
        options: Options,
        found: StepView | None,
    ) -> Any:
        if not self._is_new or self._past.saved or self._recall.is_giving:
            await self._go_on()
        began = self.known
        tries = Tries(self._context, key, options)
        if found is not None:  # it has failed so far
            tries.go_on_after(found.result)
            await self.waits.until(self._past.due_of(found) if found.due_seconds else 0.0)
        while True:
            if self._past.room_pause_seconds:
                await self._wait_for_room()
            if self.known >= STEPS_MAX:
                raise StepRefused(
                    f"Step {names.shown(key)!r} was not started, because a job has at most "
                    f"{STEPS_MAX} steps and waits. Raise BeginAgain to go on with none."
                )
            if not self.store.is_held():
                await held(self.store, self.say)
            token = STEP.set(key)
            try:
                value = await tries.begin(call)
            except Exception as error:
                said = tries.failed(error, began)
                if said is None:
                    raise
                answer = await self.say(said)
                if said.kind == "failed":
                    assert isinstance(said.value, Raw)
                    again = raised.made_again(said.value)  # as later attempts raise it
                    self._failed.append(again)
                    raise again.with_traceback(error.__traceback__) from again.__cause__
                sending.void(self._context, key)
                await self.waits.until(self.store.time() + answer.seconds)
                continue
            finally:
                STEP.reset(token)
            text = text_of(value, key)
            if (pieces := self._context.sending) is not None:
                await pieces.taken()  # attempts that find it saved send nothing
            await self.say(Said("completed", key, Raw(text), began, tries.seconds))
            return read_as(decode, text, key)

    # -- waits -----------------------------------------------------------------------------------

    async def sleep(self, name: Name, duration: Duration) -> None:
        """No slot is taken meanwhile."""
        self._refuse_in_step(name)
        seconds = to_seconds(duration)
        key = await self._begin(name)
        with _Call(self, key):
            found = self._take(key, "sleep")
            if found is not None and found.status != "waiting":
                await self._recall.turn(self._past.place_of(found))
                return
            had_company = found is not None or self.open > 1
            await self._go_on()
            calls, began = self.calls, self.known
            if found is None:
                await self.say(Said("sleep", key, began=began, seconds=seconds))
                due = self.store.time() + seconds
            else:
                due = self._past.due_of(found)
            await self.waits.until(due)
            if had_company or self.calls != calls:  # so it matters what had ended before
                await self.say(Said("slept", key, Raw(SLEPT), began))

    async def event(self, name: Name, events: tuple[str, ...], timeout: Duration) -> Event | None:
        """The first of these events that comes after the job was created; None: none in time."""
        found = await self.wait(name, Said("wait", seconds=end_of(timeout), events=events))
        if found is None:
            return None
        return Event(found.event or "", msgspec.json.decode(found.result))

    async def wait(
        self, name: Name, wanted: Said, value: Callable[[], Awaitable[Raw]] | None = None
    ) -> StepView | None:
        """What others end, by its end; None when nothing came in time. `wanted` says what it is,
        and for how many seconds; 0: for as long as it takes. `value`: of `wanted`, if making it
        takes longer, for then no later attempt does."""
        self._refuse_in_step(name)
        key = await self._begin(name)
        with _Call(self, key):
            found = self._take(key, "wait")
            if found is None:
                await self._go_on()
                found = await self._wait_for(key, wanted, value)
            else:
                await self._recall.turn(found.number)
        return None if found is None or found.status == "missed" else found

    async def _wait_for(
        self, key: bytes, wanted: Said, value: Callable[[], Awaitable[Raw]] | None
    ) -> StepView | None:
        number, due = self._past.opened.pop(key, (0, math.inf))
        try:
            if not number:
                if value is not None:
                    wanted = replace(wanted, value=await value())
                self._last_wait = number = self._last_wait + 1
                await self.say(replace(wanted, name=key, began=self.known, wait=number))
                due = self.store.time() + (wanted.seconds or math.inf)
            return await self._ended(key, number, due)
        except asyncio.CancelledError:
            if not (self.waits.has_left or self._context.cancelled):  # by the function itself
                self._close(key, number)
            raise

    async def _ended(self, key: bytes, number: int, due: float) -> StepView | None:
        while (found := self._past.saved.pop(key, None)) is None:
            await self.waits.until(due, key)
            if key in self._past.saved or self.store.time() < due:
                continue
            answer = await self.say(Said("missed", key, began=self.known, wait=number))
            if answer.code != "news":
                return None
            await self.look()  # it came in the last moment
            if key not in self._past.saved:
                raise StepRefused(f"nothing is known any more of the wait {names.shown(key)!r}")
        if self._has_company:
            await self._live.turn(found.number)
        return found

    def _close(self, key: bytes, number: int) -> None:
        """Nobody waits for it any more, so that others get its events."""
        saying = asyncio.ensure_future(self.store.say(Said("close", key, wait=number)))
        saying.add_done_callback(lambda said: said.cancelled() or said.exception())

    def _refuse_in_step(self, name: Name) -> None:
        if STEP.get() is not None:
            raise StepNameError(
                f"{name!r} waits within a step, which would run again after it: wait between steps"
            )


class _Call:
    """Around a call of the context. One that is cancelled has left nothing, so its name can be used
    again."""

    __slots__ = ("_function", "_key")

    def __init__(self, function: Function, key: bytes) -> None:
        self._function, self._key = function, key

    def __enter__(self) -> None:
        self._function.calls += 1
        self._function.open += 1

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._function.open -= 1
        if kind is not None and issubclass(kind, asyncio.CancelledError):
            self._function.used.discard(self._key)


def end_of(timeout: Duration) -> float:
    """Seconds until a wait is over, whatever comes."""
    if timeout is None or timeout == math.inf:
        raise StepRefused(
            f'a wait has an end, so its timeout is a time such as "30d", not {timeout!r}: '
            "if nothing has come by then, it gives None"
        )
    return max(to_seconds(timeout), SECONDS_MIN)
