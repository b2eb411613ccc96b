"""Passes on the events and messages that reached a cancelled wait, which must consume nothing."""

import asyncio

import msgspec
from msgspec.structs import replace

from ...wire.durable_values import TOOK_OVER
from ...wire.moves import CloseMove, GiveBackMove, OpeningMove, ReceiveMove, WaitMove
from . import step_names as names
from .recorded_cancels_and_timeouts import SavedInterruption
from .sleeps_and_waits import SECONDS_MIN
from .step_journal import OLDER_MESSAGE
lazy from ...wire.durable import StepView
lazy from .function_attempt import Function
lazy from .open_call import OpenCall


class CancelledWaits:
    """The cancelled waits of one attempt."""

    def __init__(self, function: Function) -> None:
        self._function, self._journal = function, function.journal
        self.keys: dict[bytes, None] = {}
        # For each receive that has rejected a message: the wait at which it goes on if it is
        # cancelled and called again.
        self.next_receives: dict[bytes, names.Name] = {}
        self._receives: dict[bytes, OpenCall] = {}  # Waits for messages that have not returned.
        self._event_waits: dict[bytes, OpenCall] = {}  # The same for named events.
        self._reported: frozenset[int] = frozenset()  # See `report_unclaimed`.

    def note_begun(self, call: OpenCall, wanted: OpeningMove) -> None:
        if wanted.awaited_names:
            waits = self._receives if isinstance(wanted, ReceiveMove) else self._event_waits
            waits[call.key] = call

    def note_returned(self, key: bytes) -> None:
        for waits in (self.keys, self._receives, self._event_waits):
            waits.pop(key, None)
        if self._reported:
            self.report_unclaimed()

    async def await_closed(self) -> None:
        background = self._function.background
        if closing := [background[key] for key in self.keys if key in background]:
            await asyncio.wait(closing)

    async def take_over(self, call: OpenCall, move: OpeningMove) -> StepView | None:
        """Passes an event or message that a cancelled wait received on to this wait, and returns
        its record, or None if none matches. A cancelled wait must not consume anything."""
        if not move.awaited_names:
            return None
        saved = self._journal.saved
        candidates = await self._holders(move)
        if candidates and (isinstance(move, ReceiveMove) or call.key in self._journal.abandoned):
            held = {saved[key].event for key in candidates}
            if other_topics := tuple(topic for topic in move.awaited_names if topic not in held):
                self._fetch_oldest(move, other_topics)
                candidates = await self._holders(move)
        if not candidates:
            return None
        source = min(candidates, key=lambda key: _age_of(saved[key]))
        del self.keys[source]
        record = call.result = saved.pop(source)
        call_name, source_name = msgspec.json.decode(call.key), msgspec.json.decode(source)
        await self._function.send_move(
            SavedInterruption(
                TOOK_OVER, call_name, source=source_name, after=self._journal.known
            ).as_move(),
            call,
        )
        return record

    async def _holders(self, move: OpeningMove) -> list[bytes]:
        """Returns the cancelled waits that hold an event or message which this wait accepts."""
        saved = self._journal.saved
        if unknown := [
            key for key in self.keys if key not in saved and key not in self._function.used
        ]:
            await self.await_closed()
            await self._function.poll()
            for key in unknown:
                if (
                    key not in saved
                    and key not in self._function.used
                    and key not in self._function.background
                ):
                    self.keys.pop(key, None)
        candidates = [key for key in self.keys if key in saved and key not in self._function.used]
        return [key for key in candidates if _satisfies(saved[key], move)]

    def _fetch_oldest(self, wanted: OpeningMove, topics: tuple[str, ...]) -> None:
        """Fetches the oldest unread message or event of these topics, by opening a wait and
        cancelling it at once. `take_over` can then choose the oldest that cancelled waits hold."""
        number = self._function.sleeps.next_number()
        key = names.key_of((OLDER_MESSAGE, number))
        self.keys[key] = None
        move = (
            ReceiveMove(topics=topics)
            if isinstance(wanted, ReceiveMove)
            else WaitMove(events=topics)
        )
        self._function.send_in_background(
            replace(
                move,
                name=key,
                wait_number=number,
                began=self._journal.known,
                timeout_seconds=SECONDS_MIN,
            )
        )
        self._function.send_in_background(CloseMove(name=key, wait_number=number))

    def report_unclaimed(self) -> None:
        """Tells the cluster which messages were delivered to a `ctx.receive` that was cancelled, so
        that the code never saw them. They count as undelivered if the job is cancelled, which the
        function may never learn."""
        if self._function.store.is_alone:
            return
        saved = self._journal.saved
        held = (saved[key].message_id for key in self.keys if key in saved)
        reported, self._reported = (
            self._reported,
            frozenset(int(each) for each in held if each),
        )
        if not reported <= self._reported:  # A receive has taken one over: 0 withdraws all reports.
            self._function.send_in_background(GiveBackMove(message_id=0))
            reported = frozenset()
        for message_id in sorted(self._reported - reported):
            self._function.send_in_background(GiveBackMove(message_id=message_id))

    async def give_back(self, *, begins_again: bool) -> None:
        """Gives back the messages and events that only cancelled waits received, after the function
        has returned or raised `BeginAgain`. No replay follows that could consume them. Messages
        become unread again, and events are kept for the restarted function."""
        receives, self._receives = self._receives, {}
        if begins_again:
            receives |= self._event_waits
        if not (receives or self.keys) or self._function.status.is_lost:
            return
        for key, call in receives.items():  # An open receive could take a message at any time.
            number = call.wait or getattr(self._journal.opened.get(key), "number", 0)
            if number and (key not in self.keys or key in self._journal.opened):
                await self._function.store.send_move(CloseMove(name=key, wait_number=number))
        if receives:
            await self._function.poll()
        for key in {**receives, **self.keys}:
            if (record := self._journal.saved.get(key)) is None:
                continue
            if record.message_id:
                await self._function.store.send_move(
                    GiveBackMove(name=key, message_id=int(record.message_id))
                )
            elif begins_again and record.kind == "event" and record.status == "completed":
                number = self._journal.origins.get(record.number, record.number)
                await self._function.store.send_move(GiveBackMove(name=key, event_record=number))


def _age_of(record: StepView) -> tuple[int, int]:
    """Sorts messages or events in the order in which they were sent."""
    return int(record.message_id or record.event_number), record.number


def _satisfies(record: StepView, move: OpeningMove) -> bool:
    """Returns whether the record that ended one wait also satisfies the wait `move`."""
    kind = "message" if isinstance(move, ReceiveMove) else "event"
    return (
        record.kind == kind and record.status == "completed" and record.event in move.awaited_names
    )
