"""Makes the waits of earlier attempts follow the code, after a release has changed or removed them.

Such a wait is *abandoned*: it is closed, and what it has received passes to the next wait that
accepts it, as after a cancellation (cancelled_waits.py). A wait that the code still has is then
opened again. Its timeout counts from when it was first opened.

A change takes effect at the job's next replay. After a rollout, the cluster replays the
application's suspended functions as slots become free, up to 100 per second. A message causes a
replay at once if it is the first unread one of its topic or the first since a deploy, and the job
has no `queue_timeout`.
"""

import asyncio
import re
from typing import Any

import msgspec

from ...wire.durable_values import ABANDONED
from ...wire.moves import CallMove, CloseMove, OpeningMove, ReceiveMove, WaitMove
from ...wire.question_answer_validation import find_schema_violation
from . import step_names as names
from .sleeps_and_waits import SECONDS_MIN
lazy from ...wire.durable import StepView
lazy from .function_attempt import Function
lazy from .open_call import OpenCall

TOLERANCE_SECONDS = 5.0  # Deadlines that differ by less count as the same.
CONSUMERS = ("event", "message")


class ChangedWaits:
    """Compares the saved waits of one attempt with the waits of its code."""

    def __init__(self, function: Function) -> None:
        self._function, self._journal = function, function.journal
        self.follows_timeouts = True  # The check of a release ignores them: no job stops for one.

    # -- waits that the code has reached ---------------------------------------------------------

    async def follow(self, call: OpenCall, wanted: OpeningMove) -> None:
        """Abandons the saved wait of this call if the code now wants another one."""
        function, journal = self._function, self._journal
        record = journal.saved.get(call.key) or journal.opened.get(call.key)
        if record is None or record.kind in ("step", "sleep") or record.status == "missed":
            return
        had, wants = _kind_of(record), _wanted_kind(wanted)
        if had != wants and ("job" in (had, wants) or not self._journal.is_unconsumed(record)):
            await function.status.stop(names.other_kind(call.key, had, wants))
        if had == wants and not self._is_outdated(call.key, record, wanted):
            return
        function.expected.reach(record)
        await function.admit(call)
        await self._abandon(call.key, wanted)

    def _is_outdated(self, key: bytes, record: StepView, wanted: OpeningMove) -> bool:
        if record.status == "waiting":
            schema = self._journal.answer_schemas.get(str(record.number))
            if wanted.question and schema and _form(schema) != _form(_schema_of(wanted)):
                return True
            if _split(record.event or "") != _split(", ".join(wanted.awaited_names)):
                return True
            if not self.follows_timeouts:
                return False
            actual = self._deadline_of(record)
            change = self._wanted_deadline(key, record, wanted.timeout_seconds) - actual
            # A question that is asked again gets another link, so it is kept if possible.
            return (change if wanted.question else abs(change)) > TOLERANCE_SECONDS
        if not self._journal.is_unconsumed(record):
            return False
        if not wanted.awaited_names:
            return wanted.question is not None and not _is_answer_to(wanted, record)
        if record.event not in wanted.awaited_names:
            return True
        if record.message_id:
            unread = (self._journal.unread.get(topic) for topic in wanted.awaited_names)
            return any(int(each) < int(record.message_id) for each in unread if each)
        # Only a new wait can show whether an added event had arrived earlier.
        if (awaited := self._journal.awaited.get(str(record.event_number))) is not None:
            return not {*wanted.awaited_names} <= {*awaited}
        # Rows that an earlier release stored do not say which events the wait was open for.
        may_be_new = len(wanted.awaited_names) > 1 and not self._is_of_this_release(record)
        return may_be_new and self._function.rule.covers_all_releases

    def _is_of_this_release(self, record: StepView) -> bool:
        since = self._journal.release_since
        return since is not None and record.began > since

    # -- timeouts --------------------------------------------------------------------------------

    def _now(self) -> float:
        return self._function.store.now().timestamp()

    def _deadline_of(self, opened: StepView) -> float:
        """Returns when an open wait times out, in Unix time. It is 0 for a child job."""
        if opened.due_seconds is None:
            return 0.0
        return self._now() + self._journal.due_of(opened) - self._function.store.time()

    def _wanted_deadline(self, key: bytes, opened: StepView, seconds: float) -> float:
        actual, first = self._deadline_of(opened), self._journal.abandoned.get(key)
        if not (actual and opened.seconds):
            return actual
        if first is not None and first.deadline:
            return self._moved(first.deadline, first.seconds, seconds)
        if self._is_of_this_release(opened):
            return actual
        return self._moved(actual, opened.seconds, seconds)

    def _moved(self, deadline: float, old_seconds: float, seconds: float) -> float:
        """Returns the deadline after a timeout has changed from `old_seconds` to `seconds`. Code
        that computes the timeout from the clock asks for the time that is left."""
        left = max(deadline - self._now(), 0.0)
        if seconds < 0 or not old_seconds or abs(seconds - left) <= TOLERANCE_SECONDS:
            return deadline
        return deadline - old_seconds + seconds

    def due_of_question(self, key: bytes, wanted: OpeningMove) -> float:
        """Returns when an open question times out for this code, on the store's clock."""
        deadline = self._wanted_deadline(key, self._journal.opened[key], wanted.timeout_seconds)
        return self._function.store.time() + deadline - self._now()

    def seconds_left(self, key: bytes, seconds: float) -> float:
        """Returns the timeout with which to open a wait that may have been abandoned."""
        first = self._journal.abandoned.get(key)
        if first is None or not first.deadline or not seconds:
            return seconds
        return max(self._moved(first.deadline, first.seconds, seconds) - self._now(), SECONDS_MIN)

    # -- waits that the code has not reached -----------------------------------------------------

    async def abandon_removed(self) -> None:
        """Abandons the waits that the code has declared as removed."""
        rule = self._function.rule
        for record in self._unreached():
            if rule.is_removed(record):
                await self._abandon(self._journal.key_of(record.name))

    async def abandon_rivals(self, wanted: OpeningMove) -> None:
        """Abandons the waits that would keep an event or message from a new wait."""
        for record in self._unreached():
            is_shared = not _split(record.event or "").isdisjoint(
                _split(", ".join(wanted.awaited_names))
            )
            if _kind_of(record) == _wanted_kind(wanted) and is_shared:
                await self._abandon(self._journal.key_of(record.name))

    async def abandon_unreached(self) -> None:
        """Abandons the waits for events and messages, before the function is suspended or ends."""
        for record in self._unreached():
            is_added = names.read(record.name) in self._journal.added
            if _kind_of(record) in CONSUMERS or is_added or self._journal.is_accepted(record):
                await self._abandon(self._journal.key_of(record.name))

    def _unreached(self) -> list[StepView]:
        """Returns the unreached waits that may be given up, and on which no attempt has acted."""
        rule = self._function.rule
        return [
            record
            for entry in self._function.expected.after(self._journal.last_began)
            if (record := entry.record) is not None and record.status != "missed"
            if _kind_of(record) in (*CONSUMERS, "question") and self._journal.is_unconsumed(record)
            if not rule.must_reach(entry)
        ]

    # -- abandoning ------------------------------------------------------------------------------

    async def _abandon(self, key: bytes, wanted: OpeningMove | None = None) -> None:
        """The work is in the background, so that a call of this name waits for it."""
        function = self._function
        if key not in function.background:
            function.background.keep(key, self._close(key, wanted))
        closing = function.background[key]
        await asyncio.wait((closing,))
        closing.result()

    async def _close(self, key: bytes, wanted: OpeningMove | None) -> None:
        function, journal = self._function, self._journal
        deadline = seconds = 0.0
        if (opened := journal.opened.pop(key, None)) is not None:
            function.expected.reach(opened)
            deadline, seconds = self._deadline_of(opened), opened.seconds
            await function.send_move(CloseMove(name=key, wait_number=opened.number))
            await function.poll()  # The wait may have ended first.
        if (record := journal.saved.get(key)) is not None:
            if wanted is not None and _is_answer_to(wanted, record):
                return
            function.expected.reach(record)
        elif opened is None:
            return
        decision = function.decisions.add(ABANDONED, key)
        decision.source = [ABANDONED, function.sleeps.next_number()]
        decision.deadline, decision.seconds = deadline, seconds
        journal.note_abandoned(decision)
        if record is not None:
            function.cancelled_waits.keys[msgspec.json.encode(decision.source)] = None
        await function.decisions.save()


def _kind_of(record: StepView) -> str:
    """The test kit's store shows a question as a wait for no event."""
    return "question" if record.kind == "event" and not record.event else record.kind


def _wanted_kind(wanted: OpeningMove) -> str:
    match wanted:
        case CallMove():
            return "job"
        case ReceiveMove():
            return "message"
        case WaitMove():
            return "event" if wanted.question is None else "question"


def _schema_of(wanted: OpeningMove) -> Any:
    return wanted.question and msgspec.json.decode(wanted.question.schema)


def _form(schema: Any) -> Any:
    """Returns a JSON Schema without the texts that only explain it."""
    if not isinstance(schema, dict):
        return [*map(_form, schema)] if isinstance(schema, list) else schema
    is_text = {key: isinstance(schema.get(key), str) for key in ("title", "description")}
    return {key: _form(value) for key, value in schema.items() if not is_text.get(key)}


def _is_answer_to(wanted: OpeningMove, record: StepView) -> bool:
    if wanted.question is None or _kind_of(record) != "question":
        return False
    return not find_schema_violation(_schema_of(wanted), msgspec.json.decode(record.result))


def _split(events: str) -> set[str]:
    return {*re.split(", |\n", events)}
