"""An in-memory step store for one job. Its clock jumps, so that no wait takes real time."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from ..application.durable import step_names as names
from ..application.durable.step_names import Name
from ..application.durable.step_store_interface import Store, SuspendTimeouts
from ..clients import payloads
from ..clients.payloads import PayloadWithTypes
from ..clients.values.codec import types_of
from ..clients.values.events import types_of_event
from ..wire.durable import UNCLAIMED_EVENT, MoveAnswer, StepsAnswer, StepView, size_fault
from ..wire.moves import (
    AgainMove,
    AnyMove,
    CloseMailboxMove,
    CloseMove,
    CompletedMove,
    FailedMove,
    GiveBackMove,
    LeaveMove,
    MissedMove,
    PublishMove,
    ReceiveMove,
    RejectMove,
    ReplyMove,
    SleepMove,
    SleptMove,
    TriedMove,
    ValueMove,
    WaitMove,
)
from ..wire.questions import Asked
from ..wire.shard_rules import SPANS_SHARDS
from .memory_mailbox import MailboxBackend, MemoryMailbox

IDLE = SuspendTimeouts(stay_seconds=0.001, held_seconds=0.001, away_seconds_min=0.0)
NULL = Raw(b"null")
WAITS = ("event", "message")
STATUSES = {CompletedMove: "completed", FailedMove: "failed", TriedMove: "retrying"}


class EventFromTest(NamedTuple):
    """An event that the test has sent. `number` counts the events from 1."""

    number: int
    name: str
    payload: PayloadWithTypes


class MemoryStepStore(Store):
    """The step store that all attempts of one job share.

    `idle` says what happens when the function can only wait:

    * `jump`: the clock advances to the end of the next wait.
    * `leave`: the function is suspended, as on a worker after a minute. `enter` then advances the
      clock to its next attempt.
    * `stay`: the function waits until the test calls `jump` or `send`.
    """

    is_alone = True

    def __init__(
        self, *, idle: Literal["jump", "leave", "stay"] = "jump", retry_seconds: float = 1.0
    ) -> None:
        self.idle = idle
        self.retry_seconds = retry_seconds  # The delay between two tries of a step.
        self.suspend_timeouts = IDLE if idle != "stay" else SuspendTimeouts()
        self.ended: list[StepView] = []
        self.waiting: list[StepView] = []
        self.sent: list[EventFromTest] = []
        self.away_until: float | None = None  # When the suspended function is due again.
        self.restarts = 0
        self.read_metadata: Callable[[], Mapping[str, str]] = dict
        self.holds = False  # Whether the job holds resources that other jobs may need.
        self.starts_undos: Callable[[], bool] = lambda: False  # See `StepsAnswer`.
        self.logged: list[int] = []  # The attempts whose log is kept.
        self.renewed_with: Raw | UnsetType = UNSET  # The payload of the latest BeginAgain.
        self.moves: list[AnyMove] = []  # Every operation, for tests to inspect.
        self.on_stay: Callable[[Collection[asyncio.Task[Any]], float], bool] = lambda *_: True
        self.questions: dict[int, Asked] = {}  # Open questions, by wait number.
        self.answers: dict[bytes, Raw] = {}  # Prepared answers, by question name.
        self.mailbox: MailboxBackend = MemoryMailbox()
        self.shard_fault: Callable[[WaitMove], str] | None = None  # Why a wait is refused.
        self._event_cursors: dict[str, int] = {}
        self._unclaimed: set[int] = set()  # The numbers of events that were given back.
        self._skipped_seconds = 0.0
        self._due_times: dict[
            int, float
        ] = {}  # When each sleep, wait and retry delay ends, by number.
        self._listeners: list[Callable[[], None]] = []

    # -- for tests -------------------------------------------------------------------------------

    def time(self) -> float:
        """Returns the store's monotonic time in seconds."""
        return asyncio.get_running_loop().time() + self._skipped_seconds

    def now(self) -> datetime:
        """Returns the real time of day, plus all the time that was skipped."""
        return datetime.now(UTC) + timedelta(seconds=self._skipped_seconds)

    def jump(self, seconds: float) -> None:
        """Advances the clock and wakes the function."""
        self._skipped_seconds += max(seconds, 0.0)
        self._notify()

    def enter(self) -> None:
        """Advances the clock to when the suspended function is due again."""
        if self.away_until is not None:
            due_at, self.away_until = self.away_until, None
            self.jump(due_at - self.time())

    def send(self, event: str, payload: Any = None) -> None:
        """Sends an event. It is kept if the function does not wait for it yet."""
        if not isinstance(payload, PayloadWithTypes):
            text = payloads.encode_payload(payload)
            payload = payloads.with_payload_types(text, types_of_event(payload, text))
        self.sent.append(EventFromTest(len(self.sent) + 1, event, payload))
        for wait in self.waiting:
            if self._take_event(wait):
                break
        self._notify()

    def check_mailbox(self) -> bool:
        """Gives unread messages to the waiting receives. Returns whether any receive got a
        message."""
        taken = [self._take_event(wait) for wait in [*self.waiting] if wait.kind == "message"]
        self._notify()
        return any(taken)

    def answer(self, number: int, value: Raw, by: str = "test") -> None:
        """Answers the open question with this wait number."""
        del self.questions[number]
        wait = next(wait for wait in self.waiting if wait.number == number)
        self._end_wait(wait, "completed", value, by=by)
        self._notify()

    def put(self, name: Name, value: Any) -> None:
        """Records a step as completed with this result."""
        text = Raw(payloads.encode_result(value))
        types = types_of(value, with_classes=True) or b""
        self._add_record(names.key_of(name), "step", "completed", text, types=types.decode())

    @property
    def names(self) -> list[Any]:
        """The names of the finished steps and waits, in the order in which they finished."""
        return [item.name for item in self.ended]

    def due_of(self, wait: StepView) -> float:
        """Returns when the wait times out, on the store's clock."""
        return self._due_times[wait.number]

    @property
    def unread(self) -> list[EventFromTest]:
        """Events that the function has not waited for."""
        return [each for each in self.sent if each.number > self._event_cursors.get(each.name, 0)]

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()

    def stays(self, tasks: Collection[asyncio.Task[Any]], seconds: float) -> bool:
        return self.on_stay(tasks, seconds)

    # -- for functions ---------------------------------------------------------------------------

    def listen(self, listener: Callable[[], None]) -> None:
        self._listeners = [listener]  # Only the latest attempt listens.

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        ended = [self._current_view(item) for item in self.ended[after:]]
        now = self.time()
        waiting = [
            replace(item, due_seconds=max(self._due_times[item.number] - now, 0.0))
            for item in self.waiting
        ]
        return StepsAnswer(
            [*ended, *waiting],
            created_at=_to_datetime(0),
            restarts=self.restarts,
            holds=self.holds,
            logged=self.logged,
            starts_undos=self.starts_undos(),
        )

    async def metadata(self) -> Mapping[str, str]:
        return self.read_metadata()

    def _current_view(self, item: StepView) -> StepView:
        due = self._due_times.get(item.number, 0.0)
        remaining_seconds = due - self.time()
        if remaining_seconds <= 0:
            return (
                replace(item, ended_at=_to_datetime(due)) if due and item.kind == "sleep" else item
            )
        status = "waiting" if item.kind == "sleep" else item.status
        return replace(item, status=status, ended_at=None, due_seconds=remaining_seconds)

    async def send_move(self, move: AnyMove) -> MoveAnswer:
        if self.shard_fault and isinstance(move, WaitMove) and (fault := self.shard_fault(move)):
            return MoveAnswer(SPANS_SHARDS, fault)
        self.moves.append(move)
        value = move.value if isinstance(move, ValueMove) and move.value is not UNSET else NULL
        if fault := size_fault(len(bytes(value))):
            return MoveAnswer("payload_too_large", fault)
        return self._apply(move, value)

    def _apply(self, move: AnyMove, value: Raw) -> MoveAnswer:
        match move:
            case CompletedMove() | FailedMove() | TriedMove():
                return self._save_step(move, value)
            case SleepMove() | SleptMove():
                number = self._add_record(move.name, "sleep", "completed", value, move.began)
                self._due_times[number] = self.time() + move.seconds
                return MoveAnswer(number=number)
            case WaitMove() | ReceiveMove():
                self._open_wait(move)
            case MissedMove():
                return self._time_out(move)
            case CloseMove():
                self.waiting = [item for item in self.waiting if item.number != move.wait_number]
            case LeaveMove():
                return self._suspend(move)
            case AgainMove():
                self.ended = self.take_unclaimed()
                self.waiting = []
                self.renewed_with = move.value
                self.restarts += 1
            case GiveBackMove() if move.event_record:
                self._unclaimed.add(move.event_record)
            case ReplyMove() | RejectMove() | GiveBackMove() | PublishMove() | CloseMailboxMove():
                return self.mailbox.apply(move)
            case _:
                raise TypeError(f"Only a cluster takes a {type(move).__name__}.")
        return MoveAnswer()

    def _save_step(self, move: CompletedMove | FailedMove | TriedMove, value: Raw) -> MoveAnswer:
        status = STATUSES[type(move)]
        number = self._add_record(move.name, "step", status, value, move.began, types=move.types)
        if not isinstance(move, TriedMove):
            return MoveAnswer(number=number)
        retry_delay = move.pause if move.pause is not None else self.retry_seconds
        self._due_times[number] = self.time() + retry_delay
        return MoveAnswer(seconds=retry_delay, number=number)

    def _time_out(self, move: MissedMove) -> MoveAnswer:
        matches = [item for item in self.waiting if item.number == move.wait_number]
        if not matches:
            return MoveAnswer("news")
        self._end_wait(matches[0], "missed")
        return MoveAnswer(number=len(self.ended))

    def take_unclaimed(self) -> list[StepView]:
        """Removes and returns the events that were delivered only to cancelled waits. They become
        the first records of the function after it restarts with `BeginAgain`."""
        numbers, self._unclaimed = sorted(self._unclaimed), set()
        return [
            replace(self.ended[old - 1], name=[UNCLAIMED_EVENT, new], number=new, began=0)
            for new, old in enumerate(numbers, 1)
        ]

    def _suspend(self, move: LeaveMove) -> MoveAnswer:
        ended_waits = sum(item.kind in WAITS and not _is_missed(item) for item in self.ended)
        if move.ended_waits != ended_waits:
            return MoveAnswer("news")
        if self.idle == "leave":
            self.away_until = self.time() + move.idle_seconds
            return MoveAnswer()
        if self.idle == "jump":
            self.jump(move.idle_seconds)
        return MoveAnswer("news")

    def _open_wait(self, move: WaitMove | ReceiveMove) -> None:
        wait = StepView(
            name=msgspec.json.decode(move.name),
            kind="message" if isinstance(move, ReceiveMove) else "event",
            status="waiting",
            number=move.wait_number,
            began=move.began,
            event="\n".join(move.awaited_names),
            seconds=move.timeout_seconds,
        )
        self._due_times[wait.number] = self.time() + move.timeout_seconds
        self.waiting.append(wait)
        if move.question is not None:
            self.questions[wait.number] = move.question
            if (value := self.answers.get(move.name)) is not None:
                self.answer(wait.number, value)
        elif self._take_event(wait):
            self._notify()

    def _take_event(self, wait: StepView) -> bool:
        """Completes the wait with its oldest undelivered event or message. Returns whether there
        was one."""
        event_names = (wait.event or "").split("\n")
        if wait.kind == "message":
            if (message := self.mailbox.take(event_names)) is not None:
                self._end_wait(wait, "completed", message.payload, message.topic)
                self.ended[-1] = replace(
                    self.ended[-1], message_id=message.id, result_types=message.types or UNSET
                )
            return message is not None
        matches = [
            e
            for e in self.sent
            if e.name in event_names and e.number > self._event_cursors.get(e.name, 0)
        ]
        if matches:
            self._event_cursors[matches[0].name] = matches[0].number
            self._end_wait(wait, "completed", Raw(matches[0].payload), matches[0].name)
            self.ended[-1] = replace(self.ended[-1], result_types=matches[0].payload.types or UNSET)
        return bool(matches)

    def _end_wait(
        self, wait: StepView, status: str, value: Raw = NULL, event: str = "", by: str = ""
    ) -> None:
        self.waiting.remove(wait)
        self.questions.pop(wait.number, None)
        self._add_record(names.read(wait.name), wait.kind, status, value, wait.began, event, by)

    def _add_record(
        self,
        name: bytes,
        kind: str,
        status: str,
        value: Raw = NULL,
        began: int = 0,
        event: str = "",
        by: str = "",
        types: str = "",
    ) -> int:
        number = len(self.ended) + 1
        self.ended.append(
            StepView(
                name=msgspec.json.decode(name),
                kind=kind,
                status=status,
                number=number,
                began=began,
                result=value,
                event=event or None,
                ended_at=_to_datetime(self.time()),
                by=by or None,
                result_types=types or UNSET,
            )
        )
        return number


def _is_missed(item: StepView) -> bool:
    return item.status == "missed"


def _to_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
