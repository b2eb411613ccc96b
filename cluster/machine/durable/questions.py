"""The table of questions that durable functions ask people, such as requests for approval.

A question is opened together with a wait, and ends with that wait: by an answer, a timeout or the
end of the job. Ended questions are kept for a while, so that a person who answers late learns who
answered first.
"""

from collections.abc import Collection, Iterator
from heapq import merge
from itertools import chain, islice
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace
from sortedcontainers import SortedDict, SortedList

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_12
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.base.snapshot_record_splitting import DictRows, SortedKeyPages
from cluster.machine.command_results import Rejected
from cluster.machine.jobs.storage.submit_commands import JobGroup

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

ROW_BYTES = 1_000  # overhead of a question, in addition to its texts
ENDED_MAX = 10_000  # ended questions that are kept
ANSWERED, OVER = "answered", "over"

BY_CHARACTERS_MAX = 250
Name = Annotated[str, Meta(max_length=BY_CHARACTERS_MAX)]
Text = Annotated[str, Meta(max_length=100_000)]  # leaves room for the growth from encryption


class Question(Struct, array_like=True, frozen=True, gc=False):
    """A question that a durable function asks a person.

    `schema` is the JSON Schema of the answer. `to` names the notification channel. The next
    notification is due at `notify_ms` (0: none), and reminders follow every `remind_ms`.
    `notifications` counts the notifications so far, and `message` is the job that sends the last
    one. Anyone who has the `secret` may answer without an API key. `end` is empty while the
    question is open.
    """

    text: Text
    schema: Annotated[bytes, Meta(max_length=1 << 20)]
    to: Name = ""
    note: Text = ""
    secret: Name = ""
    remind_ms: Ms = 0
    id: Id = 0
    job_id: Id = 0
    wait: Id = 0
    queue: str = ""
    asked_ms: Ms = 0
    due_ms: Ms = 0
    notify_ms: Ms = 0
    notifications: Count = 0
    message: Id = 0
    end: str = ""
    by: str = ""
    ended_ms: Ms = 0

    @property
    def size(self) -> int:
        """The bytes that the question counts against the storage limit for function results."""
        return len(self.text) + len(self.note) + len(self.schema) + ROW_BYTES


class AnswerQuestion(Struct, array_like=True, frozen=True, gc=False, tag=145):
    """Answer an open question. `value` is JSON, and `by` is the display name of who answers."""

    question_id: Id
    value: Annotated[bytes, Meta(max_length=10 << 20)]
    by: Name


class TellQuestion(Struct, array_like=True, frozen=True, gc=False, tag=146):
    """Create the notification jobs `messages` for a question, and schedule the next reminder for
    `next_ms` (0: never). The command is rejected unless `notifications` equals the number of
    notifications so far."""

    question_id: Id
    notifications: Count
    next_ms: Ms
    messages: JobGroup | None = None


class Questions(KeyedTable[int, Question]):
    """The table of open questions, oldest first, and of the most recently ended ones."""

    section, row = "questions", Question

    def __init__(self) -> None:
        super().__init__()
        self.open: SortedDict = SortedDict()  # id -> Question
        self.ended: dict[int, Question] = {}
        self.by_queue: dict[str, SortedList] = {}  # ids of open questions
        self.to_notify = SortedList()  # (notification time, id)

    def __len__(self) -> int:
        return len(self.open) + len(self.ended)

    def records_in_parts(self) -> DictRows:
        return DictRows([*SortedKeyPages(self.open), self.ended], lambda key, _: self.find(key))

    def rows(self) -> Iterator[Question]:
        return chain(self.open.values(), self.ended.values())

    def find(self, question_id: int) -> Question | None:
        found: Question | None = self.open.get(question_id)
        return found or self.ended.get(question_id)

    def page(self, queues: Collection[str] | None, after: int, limit: int) -> list[Question]:
        """Return a page of open questions, oldest first. With `queues` None, all queues count."""
        if queues is None:
            ids = self.open.irange(after, inclusive=(False, True))
        else:
            id_lists = [self.by_queue[queue] for queue in queues if queue in self.by_queue]
            ids = merge(*(each.irange(after, inclusive=(False, True)) for each in id_lists))
        return [self.open[question_id] for question_id in islice(ids, limit)]

    def put(self, row: Question) -> None:
        self._remove_open(row.id)
        if row.end:
            self.ended[row.id] = row
            if len(self.ended) > ENDED_MAX:
                del self.ended[next(iter(self.ended))]
            return
        self.open[row.id] = row
        self.by_queue.setdefault(row.queue, SortedList()).add(row.id)
        if row.notify_ms:
            self.to_notify.add((row.notify_ms, row.id))

    def _remove_open(self, question_id: int) -> None:
        row = self.open.pop(question_id, None)
        if row is None:
            return
        ids = self.by_queue[row.queue]
        ids.remove(question_id)
        if not ids:
            del self.by_queue[row.queue]
        if row.notify_ms:
            self.to_notify.remove((row.notify_ms, row.id))

    def end(self, question_id: int, end: str = OVER, by: str = "", now_ms: int = 0) -> None:
        """Close a question and drop its texts. Do nothing if it has already ended."""
        row: Question | None = self.open.get(question_id)
        if row is not None:
            self.put(
                replace(
                    row, text="", schema=b"", note="", notify_ms=0, end=end, by=by, ended_ms=now_ms
                )
            )

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.rows()]:
            corrected = replace(
                row, asked_ms=shift.correct_past(row.asked_ms),
                due_ms=shift.correct_due(row.due_ms, row.asked_ms),
                notify_ms=shift.correct_due(row.notify_ms, shift.from_ms),
                ended_ms=shift.correct_past(row.ended_ms),
            )  # fmt: skip
            if corrected.end:
                self.ended[row.id] = corrected
            else:
                self.put(corrected)

    def check(self) -> None:
        rows = list(self.open.values())
        assert not any(row.end for row in rows), "an ended question is listed as open"
        assert list(self.to_notify) == sorted((r.notify_ms, r.id) for r in rows if r.notify_ms)
        assert sum(map(len, self.by_queue.values())) == len(rows), "the queue index is wrong"
        assert len(self.ended) <= ENDED_MAX, "too many ended questions are remembered"


def questions(state: State) -> Questions:
    return state.tables[Questions]


QUESTION_TYPE = ResourceType(
    name="question",
    level=LEVEL_10,
    counts_as="mailboxes",
    tables=(Questions,),
    commands=(TellQuestion,),
    audited={AnswerQuestion: "answer"},
    refusals={
        Rejected.UNKNOWN: (
            "unknown_question",
            "no question has this id, or it ended too long ago to be remembered",
        ),
    },
)


@audit_view(QUESTION_TYPE)
def _describe_question(state: State, command: Any) -> tuple[str, Any]:
    row = questions(state).find(command.question_id)
    summary = row and {"job": row.job_id, "queue": row.queue, "end": row.end, "by": row.by}
    return f"question {command.question_id}", summary


@tenant_deletion(QUESTION_TYPE)
def _delete_question_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's ended questions. Its open ones have ended with their jobs."""
    if state.level >= LEVEL_12:
        ended = state.tables[Questions].ended
        for row in [row for row in ended.values() if row.queue.startswith(f"{tenant}.")]:
            del ended[row.id]
            yield
