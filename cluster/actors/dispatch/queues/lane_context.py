"""What all lanes of a node share: the time, their queues' options, and the list of changes."""

from collections.abc import Mapping
from heapq import heapify, heappop, heappush

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import NO_ORDER, QueueOrdering
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow

SWEEP_THRESHOLD_MIN = 1_000


class LaneContext:
    def __init__(self) -> None:
        self.headroom: Headroom | None = None
        self.keys_by_job: Mapping[int, KeyRow] = {}  # The state's own table.
        self.in_submission_order: set[str] = set()  # See `QueueOrdering.by_submission`.
        self.now_ms = 0  # When the current pass began.
        self.changed: list[Line] = []  # Lines whose first job may now come earlier in the order.
        self._ages_ms: dict[Line, int] = {}
        self._aging_heap: list[tuple[int, Line]] = []
        self._sweep_threshold = SWEEP_THRESHOLD_MIN

    def order(self, queue: str) -> QueueOrdering:
        """Return the order in which the queue's jobs start."""
        order = self.headroom.order(queue) if self.headroom is not None else NO_ORDER
        return order._replace(by_submission=True) if queue in self.in_submission_order else order

    def fair_by(self, queue: str) -> str:
        """Return the queue's fair-share key, or "" if it has none."""
        return self.headroom.fair_by(queue) if self.headroom is not None else ""

    def age_at(self, line: Line, at_ms: int) -> None:
        """Report the line as changed at `at_ms`, when one of its jobs gains a priority level."""
        if line in self._ages_ms and self._ages_ms[line] <= at_ms:
            return
        if len(self._aging_heap) >= self._sweep_threshold:
            self._ages_ms = {each: ms for each, ms in self._ages_ms.items() if len(each)}
            self._aging_heap = [(ms, each) for each, ms in self._ages_ms.items()]
            heapify(self._aging_heap)
            self._sweep_threshold = 2 * len(self._aging_heap) + SWEEP_THRESHOLD_MIN
        self._ages_ms[line] = at_ms
        heappush(self._aging_heap, (at_ms, line))

    def advance(self, now_ms: int) -> None:
        self.now_ms = now_ms
        while self._aging_heap and self._aging_heap[0][0] <= now_ms:
            at_ms, line = heappop(self._aging_heap)
            if self._ages_ms.get(line) == at_ms:
                del self._ages_ms[line]
                self.changed.append(line)
