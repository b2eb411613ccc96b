"""Orders the lanes that one worker pool serves by their first jobs.

There may be ten thousand queues, so lanes are kept in heaps, one per fair-share group. A lane
reports when it gets an earlier first job. A first job that is gone is noticed lazily, at the top of
the heap. Each round re-examines only lanes that can change by themselves: those with keys, with
aging or deadline order, or at a limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from itertools import count
from operator import methodcaller
from typing import TYPE_CHECKING

from cluster.actors.dispatch.queues.fair_share import FairShareGroup
from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, concat_jobs
from cluster.machine.tables import Job

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.limit_headroom import Headroom
    from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
    from cluster.policy.dispatch.fair_sharing import FairShares

AnyLane = Lane | KeyedLane
LaneEntry = tuple[HeadKey, int, AnyLane]
# Maps a lane and a priority to a delay in milliseconds.
OvertakeWindow = Callable[[tuple[str, str], float], int]

DEFAULT_GROUP: FairShareGroup = ("", "")

_head_of: Callable[[AnyLane], HeadKey | None] = methodcaller("head")

NO_HELD_PRIORITY = 11  # Higher than every priority, so nothing is held back.
STALE_MIN = 100


def is_empty(lane: AnyLane) -> bool:
    """Return whether the lane has no jobs, not even blocked ones."""
    return lane.is_empty if isinstance(lane, KeyedLane) else not lane


def headroom_of(headroom: Headroom, lane: AnyLane) -> int:
    """Return how many of the lane's jobs its queue and task limits allow now."""
    return headroom.for_lane(lane.key, is_entered=type(lane) is Lane and lane.is_head_resuming)


class LaneHeaps:
    """A priority queue of lanes, valid until `ready.version` changes. `news` holds changed
    lanes."""

    def __init__(
        self,
        ready: ReadyQueues,
        lanes: Iterable[AnyLane],
        offers: Callable[[AnyLane], bool] = lambda lane: True,
        overtake_window_ms: OvertakeWindow | None = None,
        turns: FairShares | None = None,
    ) -> None:
        """Set up the lane heaps. `overtake_window_ms` ranks a lane as if its jobs were due that
        much later. With the accounts `turns`, the queues take turns unless they have weights."""
        self._ready = ready
        self._fair_share = ready.fair_share_for(takes_turns=turns is not None)
        self.turns = None if self._fair_share is None or self._fair_share.has_weights else turns
        self._offers = offers
        self._overtake_window_ms = overtake_window_ms
        self._head = _head_of if overtake_window_ms is None else self._delayed_head
        self.news: dict[AnyLane, None] = dict.fromkeys(lanes)
        # Each lane's current heap entry. Its other entries in the heap are stale.
        self._entry_by_lane: dict[AnyLane, LaneEntry] = {}
        self._heaps: dict[FairShareGroup, list[LaneEntry]] = {}
        self._entry_count = 0  # An upper bound of the entries in all heaps.
        self._tie_breakers = count()  # Breaks ties, because lanes are not comparable.
        self._volatile: dict[AnyLane, None] = {}
        self._at_limit: dict[AnyLane, None] = {}  # Lanes that are at a limit.

    def begin_round(self) -> bool:
        """Update the heaps for a new round. Return whether there may be jobs to take."""
        self._ready.publish_changes()
        if self.news:
            self._process_changes()
        for lane in [*self._volatile] if self._volatile else ():
            self._refresh(lane)
            if is_empty(lane):
                del self._volatile[lane]  # The lane reports when it gets another job.
        if self._at_limit:
            full, self._at_limit = self._at_limit, {}
            headroom = self._ready.headroom
            for lane in full:
                if headroom is None or headroom_of(headroom, lane):
                    self._refresh(lane)
                else:
                    self._at_limit[lane] = None
        if self._entry_count > 2 * len(self._entry_by_lane) + STALE_MIN:
            self._rebuild_heaps()
        return bool(self._entry_by_lane)

    def _process_changes(self) -> None:
        """Process the lanes whose first job has changed, or which were paused or resumed."""
        for lane in self.news:
            if not self._offers(lane):
                self._entry_by_lane.pop(lane, None)
                self._volatile.pop(lane, None)
                self._at_limit.pop(lane, None)
            elif type(lane) is Lane:
                self._refresh(lane)
            else:
                self._volatile[lane] = None
        self.news.clear()

    def _delayed_head(self, lane: AnyLane) -> HeadKey | None:
        head = lane.head()
        if head is None or self._overtake_window_ms is None:
            return head
        return head[0], head[1] + self._overtake_window_ms(lane.key, head[0]), head[2]

    def _rebuild_heaps(self) -> None:
        """Rebuild the heaps without their stale entries."""
        self._heaps, self._entry_count = {}, len(self._entry_by_lane)
        for entry in self._entry_by_lane.values():
            self._heaps.setdefault(self._group_of(entry[2]), []).append(entry)
        for heap in self._heaps.values():
            heapify(heap)

    def _group_of(self, lane: AnyLane) -> FairShareGroup:
        if self._fair_share is None:
            return DEFAULT_GROUP
        return self._fair_share.group_of(lane.queue, takes_turns=self.turns is not None)

    def rivals_of(self, lane: AnyLane) -> list[FairShareGroup]:
        """Return the groups whose jobs compete by priority and age with those of a lane that is
        not in these heaps."""
        group = self._group_of(lane)
        if self.turns is not None:
            return [each for each in self._heaps if each[0] == group[0]]
        return [group] if group in self._heaps else []

    def _refresh(self, lane: AnyLane) -> None:
        head, current_entry = self._head(lane), self._entry_by_lane.get(lane)
        if head is None:
            self._entry_by_lane.pop(lane, None)
        elif current_entry is None or current_entry[0] != head:
            entry = self._entry_by_lane[lane] = head, next(self._tie_breakers), lane
            heappush(self._heaps.setdefault(self._group_of(lane), []), entry)
            self._entry_count += 1

    def __len__(self) -> int:
        """Return how many lanes are known to have a job that can start."""
        return len(self._entry_by_lane)

    def lanes(self) -> list[AnyLane]:
        """Return the lanes that have a job that can start, in no particular order."""
        return [*self._entry_by_lane]

    def take(self, wanted: int) -> Sequence[Job]:
        """Remove up to `wanted` jobs, by priority and then by due time. Groups take turns."""
        held_from = self._ready.held_from_priority or NO_HELD_PRIORITY
        is_alone = self.turns is not None and self._ready.fair_share is None and len(self) == 1
        if self._fair_share is not None and len(self._heaps) > 1 and not is_alone:
            return self._fair_share.take(self, wanted, held_from)
        if (
            len(self._entry_by_lane) == 1
            and self._ready.headroom is None
            and held_from == NO_HELD_PRIORITY
        ):
            (lane,) = self._entry_by_lane
            if type(lane) is Lane:  # The common case.
                jobs = lane.take_any(wanted)
                if not lane:
                    self._entry_by_lane.clear()
                return jobs
        taken: list[Sequence[Job]] = []
        for group in self._heaps:
            while wanted > 0 and (first := self.first(group)) is not None:
                if first[0][0] >= held_from:
                    break
                taken.append(self.take_first(group, wanted))
                wanted -= len(taken[-1])
        return concat_jobs(*taken)

    def groups(self) -> list[FairShareGroup]:
        return [*self._heaps]

    def first(self, group: FairShareGroup) -> LaneEntry | None:
        """Return the heap entry of the group's lane whose job comes first."""
        heap, entry_by_lane = self._heaps[group], self._entry_by_lane
        while heap:
            first = heap[0]
            lane = first[2]
            if entry_by_lane.get(lane) is not first:
                heappop(heap)
            elif (current_head := self._head(lane)) == first[0]:
                return first
            elif current_head is None:
                del entry_by_lane[lane]
            else:
                entry = entry_by_lane[lane] = current_head, first[1], lane
                heapreplace(heap, entry)
        return None

    def take_first(self, group: FairShareGroup, wanted: int) -> Sequence[Job]:
        """Remove up to `wanted` jobs from the lane that `first` just found, until another lane is
        next. If the lane is at a limit, set it aside for this round."""
        heap, headroom = self._heaps[group], self._ready.headroom
        first = heappop(heap)
        head, _, lane = first
        next_entry = self.first(group)
        if headroom is not None:
            wanted = min(wanted, headroom_of(headroom, lane))
        bound = next_entry and next_entry[0]
        if bound is not None and self._overtake_window_ms is not None:
            bound = bound[0], bound[1] - self._overtake_window_ms(lane.key, head[0]), bound[2]
        taken = lane.take(head[0], bound, wanted) if wanted else ()
        if not taken:
            del self._entry_by_lane[lane]
            self._at_limit[lane] = None
            return taken
        if isinstance(lane, Lane):
            if headroom is not None:
                # A keyed lane makes its own reservations.
                headroom.reserve(lane.key, taken, is_entered=head[0] % 1 > 0)
            if not lane:
                del self._entry_by_lane[lane]  # The lane reports when it gets another job.
                return taken
        heappush(heap, first)  # `first` updates the entry's sort key.
        return taken
