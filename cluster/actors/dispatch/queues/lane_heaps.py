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

from cluster.actors.dispatch.queues.fair_share import Group
from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, joined
from cluster.machine.tables import Job

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.limit_headroom import Headroom
    from cluster.actors.dispatch.queues.ready_queues import ReadyQueues

AnyLane = Lane | KeyedLane
Place = tuple[HeadKey, int, AnyLane]
# Maps a lane and a priority to a delay in milliseconds.
OvertakeWindow = Callable[[tuple[str, str], float], int]

ALL: Group = ("", "")

_head_of: Callable[[AnyLane], HeadKey | None] = methodcaller("head")

HELD_BY_NOBODY = 11  # Higher than every priority, so nothing is held back.
STALE_MIN = 100


def is_empty(lane: AnyLane) -> bool:
    """Return whether the lane has no jobs, not even blocked ones."""
    return lane.is_empty if isinstance(lane, KeyedLane) else not lane


def headroom_of(room: Headroom, lane: AnyLane) -> int:
    """Return how many of the lane's jobs its queue and task limits allow now."""
    return room.of(lane.key, is_entered=type(lane) is Lane and lane.is_entered)


class LaneHeaps:
    """A priority queue of lanes, valid until `ready.version` changes. `news` holds changed
    lanes."""

    def __init__(
        self,
        ready: ReadyQueues,
        lanes: Iterable[AnyLane],
        offers: Callable[[AnyLane], bool] = lambda lane: True,
        overtake_window_ms: OvertakeWindow | None = None,
    ) -> None:
        """Set up the lane heaps. `overtake_window_ms` ranks a lane as if its jobs were due that
        much later."""
        self._ready = ready
        self._offers = offers
        self._overtake_window_ms = overtake_window_ms
        self._head = _head_of if overtake_window_ms is None else self._later_head
        self.news: dict[AnyLane, None] = dict.fromkeys(lanes)
        # Each lane's current heap entry. Its other entries in the heap are stale.
        self._first: dict[AnyLane, Place] = {}
        self._heaps: dict[Group, list[Place]] = {}
        self._places = 0  # An upper bound of the entries in all heaps.
        self._numbers = count()  # Breaks ties, because lanes are not comparable.
        self._volatile: dict[AnyLane, None] = {}
        self._full: dict[AnyLane, None] = {}  # Lanes that are at a limit.

    def begin_round(self) -> bool:
        """Update the heaps for a new round. Return whether there may be jobs to take."""
        self._ready.publish_changes()
        if self.news:
            self._process_news()
        for lane in [*self._volatile] if self._volatile else ():
            self._refresh(lane)
            if is_empty(lane):
                del self._volatile[lane]  # The lane reports when it gets another job.
        if self._full:
            full, self._full = self._full, {}
            room = self._ready.headroom
            for lane in full:
                if room is None or headroom_of(room, lane):
                    self._refresh(lane)
                else:
                    self._full[lane] = None
        if self._places > 2 * len(self._first) + STALE_MIN:
            self._rebuild_heaps()
        return bool(self._first)

    def _process_news(self) -> None:
        """Process the lanes whose first job has changed, or which were paused or resumed."""
        for lane in self.news:
            if not self._offers(lane):
                self._first.pop(lane, None)
                self._volatile.pop(lane, None)
                self._full.pop(lane, None)
            elif type(lane) is Lane:
                self._refresh(lane)
            else:
                self._volatile[lane] = None
        self.news.clear()

    def _later_head(self, lane: AnyLane) -> HeadKey | None:
        head = lane.head()
        if head is None or self._overtake_window_ms is None:
            return head
        return head[0], head[1] + self._overtake_window_ms(lane.key, head[0]), head[2]

    def _rebuild_heaps(self) -> None:
        """Rebuild the heaps without their stale entries."""
        self._heaps, self._places = {}, len(self._first)
        for place in self._first.values():
            self._heaps.setdefault(self._group_of(place[2]), []).append(place)
        for heap in self._heaps.values():
            heapify(heap)

    def _group_of(self, lane: AnyLane) -> Group:
        fair_share = self._ready.fair_share
        return fair_share.group_of(lane.queue) if fair_share is not None else ALL

    def _refresh(self, lane: AnyLane) -> None:
        head, known = self._head(lane), self._first.get(lane)
        if head is None:
            self._first.pop(lane, None)
        elif known is None or known[0] != head:
            place = self._first[lane] = head, next(self._numbers), lane
            heappush(self._heaps.setdefault(self._group_of(lane), []), place)
            self._places += 1

    def __len__(self) -> int:
        """Return how many lanes are known to have a job that can start."""
        return len(self._first)

    def lanes(self) -> list[AnyLane]:
        """Return the lanes that have a job that can start, in no particular order."""
        return [*self._first]

    def take(self, wanted: int) -> Sequence[Job]:
        """Remove up to `wanted` jobs, by priority and then by due time. Groups take turns."""
        held_from, fair_share = (
            self._ready.held_from_priority or HELD_BY_NOBODY,
            self._ready.fair_share,
        )
        if fair_share is not None and len(self._heaps) > 1:
            return fair_share.take(self, wanted, held_from)
        if len(self._first) == 1 and self._ready.headroom is None and held_from == HELD_BY_NOBODY:
            (lane,) = self._first
            if type(lane) is Lane:  # The common case.
                some = lane.take_any(wanted)
                if not lane:
                    self._first.clear()
                return some
        taken: list[Sequence[Job]] = []
        for group in self._heaps:
            while wanted > 0 and (first := self.first(group)) is not None:
                if first[0][0] >= held_from:
                    break
                taken.append(self.take_first(group, wanted))
                wanted -= len(taken[-1])
        return joined(*taken)

    def groups(self) -> list[Group]:
        return [*self._heaps]

    def has_group(self, group: Group) -> bool:
        return group in self._heaps

    def first(self, group: Group) -> Place | None:
        """Return the heap entry of the group's lane whose job comes first."""
        heap, known = self._heaps[group], self._first
        while heap:
            first = heap[0]
            lane = first[2]
            if known.get(lane) is not first:
                heappop(heap)
            elif (now := self._head(lane)) == first[0]:
                return first
            elif now is None:
                del known[lane]
            else:
                place = known[lane] = now, first[1], lane
                heapreplace(heap, place)
        return None

    def take_first(self, group: Group, wanted: int) -> Sequence[Job]:
        """Remove up to `wanted` jobs from the lane that `first` just found, until another lane is
        next. If the lane is at a limit, set it aside for this round."""
        heap, room = self._heaps[group], self._ready.headroom
        first = heappop(heap)
        head, _, lane = first
        following = self.first(group)
        if room is not None:
            wanted = min(wanted, headroom_of(room, lane))
        bound = following and following[0]
        if bound is not None and self._overtake_window_ms is not None:
            bound = bound[0], bound[1] - self._overtake_window_ms(lane.key, head[0]), bound[2]
        taken = lane.take(head[0], bound, wanted) if wanted else ()
        if not taken:
            del self._first[lane]
            self._full[lane] = None
            return taken
        if isinstance(lane, Lane):
            if room is not None:
                # A keyed lane makes its own reservations.
                room.reserve(lane.key, taken, is_entered=head[0] % 1 > 0)
            if not lane:
                del self._first[lane]  # The lane reports when it gets another job.
                return taken
        heappush(heap, first)  # `first` updates the entry's sort key.
        return taken
