"""The table of questions that durable functions ask people, such as requests for approval.

A question is opened together with a wait, and ends with that wait: by an answer, a timeout or the
end of the job. Ended questions are kept for a while, so that a person who answers late learns who
answered first.
"""

from collections.abc import Collection, Iterator
from heapq import merge
from itertools import chain, islice

from msgspec.structs import replace
from sortedcontainers import SortedDict, SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, SortedKeyPages
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.durable.rows import Question

ENDED_MAX = 10_000  # ended questions that are kept
ANSWERED, OVER = "answered", "over"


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
                row,
                asked_ms=shift.correct_past(row.asked_ms),
                due_ms=shift.correct_due(row.due_ms, row.asked_ms),
                notify_ms=shift.correct_due(row.notify_ms, shift.from_ms),
                ended_ms=shift.correct_past(row.ended_ms),
            )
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
