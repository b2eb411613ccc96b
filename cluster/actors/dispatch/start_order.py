"""The order in which lines start their jobs, as a tree that lasts between passes.

    tenants, by their use of workers         only if there are tenants
      queues, by priority and then by turn   only if queues take turns or have weights
        lines, by their first jobs           a fair queue counts as one line here
          key values, by priority and use    only in a fair queue
            lines, by their first jobs

Invariant: a node sorts each child by a rank that is no later than the child's true rank. A rank
that has become later is corrected when the child comes first. Whatever makes a rank earlier must
add the line again.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from heapq import heapify, heappop, heappush, heapreplace
from typing import Any

from cluster.actors.dispatch.queues.lanes import Line, Ranked
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey
from cluster.policy.dispatch.fair_sharing import REFUNDS_KEPT, FairShares

SWEEP_THRESHOLD_MIN = 16
SAMPLE_SIZE = 64

Rank = tuple[Any, ...]
Entry = tuple[Rank, int, Any]  # A child's rank, its stamp, and the child.
Found = tuple[HeadKey, Line]


class Viewpoint:
    """What makes the order differ between workers. Queues take turns in the order of their
    numbers."""

    __slots__ = ("delay_ms", "first_turn", "next_turns")

    def __init__(self, first_turn: int = 0) -> None:
        self.first_turn = first_turn
        self.next_turns: dict[tuple[str, float], int] = {}  # By tenant and priority.
        # For a lane and a priority, by how much its jobs count as younger than they are.
        self.delay_ms: Callable[[tuple[str, str], float], int] | None = None

    def turn_of(self, tenant: str, priority: float, number: int) -> tuple[bool, int]:
        """Return a key that is lowest for the queue whose turn is next."""
        return number < self.next_turns.get((tenant, priority), self.first_turn), number


class Search:
    """Looks for the first line that `accepts` accepts, and gives up after `tries` lines. A line
    that `excludes` rejects needs no try, and no look at its jobs."""

    __slots__ = ("accepts", "excludes", "tries")

    def __init__(
        self,
        accepts: Callable[[Line, HeadKey], object],
        tries: int,
        excludes: Callable[[Line], bool] | None = None,
    ) -> None:
        self.accepts = accepts
        self.tries = tries
        self.excludes = excludes


class ByAge(Ranked):
    """Lines and nodes, in the order of their first jobs. This is also the base of all nodes."""

    __slots__ = ("_sweep_threshold", "entries", "name", "share_rank")
    share_rank: Rank  # The rank of this node's entry, if its parent is a `ByShare`.

    def __init__(self, name: str = "") -> None:
        self.stamp = 0
        self.name = name
        self.entries: list[Entry] = []
        self._sweep_threshold = SWEEP_THRESHOLD_MIN

    def __bool__(self) -> bool:
        """Return whether the node may have jobs."""
        return any(stamp == child.stamp and child for _, stamp, child in self.entries)

    def rank(self, child: Any, head: HeadKey) -> Rank:
        return head

    def add(self, child: Ranked, head: HeadKey) -> bool:
        """Add a child under its current stamp. Return whether it comes first, in which case this
        node must be added to its parent again."""
        return self._push(child, self.rank(child, head))

    def _push(self, child: Ranked, rank: Rank) -> bool:
        if len(self.entries) >= self._sweep_threshold:
            self._sweep()
        entry = rank, child.stamp, child
        heappush(self.entries, entry)
        return self.entries[0] is entry

    def _sweep(self) -> None:
        """Drop the entries that are outdated or have no jobs, if a sample shows many of them."""
        sample = self.entries[:: len(self.entries) // SAMPLE_SIZE | 1]
        live_count = sum(1 for _, stamp, child in sample if stamp == child.stamp and child)
        if 4 * live_count > 3 * len(sample):
            self._sweep_threshold *= 2
            return
        entries, self.entries = self.entries, []
        for entry in entries:
            if entry[1] == entry[2].stamp:
                if entry[2]:
                    self.entries.append(entry)
                else:
                    self._forget(entry[2])
        self.entries.sort()
        self._sweep_threshold = 2 * len(self.entries) + SWEEP_THRESHOLD_MIN

    def _forget(self, child: Any) -> None:
        """Note that a child without jobs has lost its entry."""
        if isinstance(child, ByAge):
            child.entries.clear()

    def first(self, viewpoint: Viewpoint) -> Found | None:
        """Return the line that is next, after the sort key of its first job."""
        entries = self.entries
        while entries:
            rank, stamp, child = entries[0]
            if stamp != child.stamp:
                heappop(entries)
                continue
            found: Found | None
            if isinstance(child, ByAge):
                found = child.first(viewpoint)
            elif (head := child.head()) is None:
                found = None
            elif viewpoint.delay_ms is None:
                found = head, child
            else:
                found = (head[0], head[1] + viewpoint.delay_ms(child.key, head[0]), head[2]), child
            if found is None:
                heappop(entries)
                self._forget(child)
                continue
            true_rank = self.rank(child, found[0])
            if true_rank == rank:
                return found
            entry = true_rank, stamp, child
            heapreplace(entries, entry)
            if entries[0] is entry:  # A new group may have a second entry of the same line.
                return found
        return None

    def search(self, viewpoint: Viewpoint, search: Search) -> Found | None:
        """Do what `first` does, but pass over the lines that the search does not accept."""
        best: tuple[Rank, Found] | None = None
        passed: list[Entry] = []
        while search.tries > 0:
            if search.excludes is not None and type(self) is ByAge:
                self._pass_excluded(search.excludes, passed)
            if (first := self.first(viewpoint)) is None:
                break
            passed.append(self._pop_first(viewpoint))
            child = passed[-1][2]
            if best is not None and best[0] < self._seen_rank(child, first[0], viewpoint):
                break
            if isinstance(child, ByAge):
                found = child.search(viewpoint, search)
            else:
                search.tries -= 1
                found = first if search.accepts(child, first[0]) else None
            if found is not None:
                rank = self._seen_rank(child, found[0], viewpoint)
                best = (rank, found) if best is None or rank < best[0] else best
                if found == first:
                    break
        self._restore(passed)
        return best[1] if best is not None else None

    def _pass_excluded(self, excludes: Callable[[Line], bool], passed: list[Entry]) -> None:
        entries = self.entries
        while entries:
            _, stamp, child = entries[0]
            if stamp != child.stamp or type(child) is ByAge or not excludes(child):
                return
            passed.append(heappop(entries))

    def _seen_rank(self, child: Any, head: HeadKey, viewpoint: Viewpoint) -> Rank:
        return self.rank(child, head)

    def _pop_first(self, viewpoint: Viewpoint) -> Entry:
        return heappop(self.entries)

    def _restore(self, passed: list[Entry]) -> None:
        for entry in passed:
            heappush(self.entries, entry)

    def rival_of(self, child: object) -> Rank | None:
        """Return a rank that is no later than that of any other child, or None if there is none."""
        entries = self.entries
        if entries and entries[0][2] is not child:
            return entries[0][0]
        if len(entries) > 2:
            return min(entries[1][0], entries[2][0])
        return entries[1][0] if len(entries) == 2 else None


class Branch(ByAge):
    """A node whose children are nodes with names."""

    __slots__ = ("children",)

    def __init__(self, name: str = "") -> None:
        super().__init__(name)
        self.children: dict[str, ByAge] = {}

    def _forget(self, child: Any) -> None:
        if isinstance(child, ByAge) and self.children.get(child.name) is child:
            del self.children[child.name]

    def adopt(self, child: ByAge, head: HeadKey) -> bool:
        """Do what `add` does, and replace the child's earlier entry."""
        child.stamp += 1
        is_first = self.add(child, head)
        self.children[child.name] = child
        return is_first


class ByShare(Branch):
    """Weighted queues or key values, by priority and then by their use of workers."""

    __slots__ = ("_refund_count", "shares")

    def __init__(self, name: str, shares: FairShares) -> None:
        super().__init__(name)
        self.shares = shares
        self._refund_count = shares.refund_count

    def rank(self, child: Any, head: HeadKey) -> Rank:
        return head[0], self.shares.virtual_time((child.name, head[0])), head

    def first(self, viewpoint: Viewpoint) -> Found | None:
        if unseen := self.shares.refund_count - self._refund_count:
            self._refund_count += unseen
            self._follow_refunds(unseen)
        entries = self.entries
        while entries:
            rank, stamp, child = entries[0]
            if stamp != child.stamp:
                heappop(entries)
                continue
            found: Found | None = None
            true_rank = self.rank(child, rank[-1])
            if true_rank == rank:  # A child that has been charged moves without a look at its jobs.
                found = child.first(viewpoint)
                if found is None:
                    heappop(entries)
                    self._forget(child)
                    continue
                true_rank = self.rank(child, found[0])
            if true_rank != rank:
                child.share_rank = true_rank
                heapreplace(entries, (true_rank, stamp, child))
            if found is not None and entries[0][2] is child and entries[0][1] == stamp:
                return found
        return None

    def add(self, child: Any, head: HeadKey) -> bool:
        child.share_rank = self.rank(child, head)
        return self._push(child, child.share_rank)

    def _follow_refunds(self, count: int) -> None:
        if count >= min(len(self.children), REFUNDS_KEPT):
            self.entries = [
                (self.rank(child, rank[-1]), stamp, child)
                for rank, stamp, child in self.entries
                if stamp == child.stamp
            ]
            heapify(self.entries)
            for rank, _, each in self.entries:
                each.share_rank = rank
            return
        for name in dict.fromkeys(self.shares.last_refunded(count)):
            child = self.children.get(name)
            if child is None or not child.entries:
                continue
            rank = child.share_rank  # It often precedes the charge that was refunded.
            if self.shares.virtual_time((name, rank[0])) < rank[1]:
                self.adopt(child, child.entries[0][0])


class Tenants(ByShare):
    """Tenants by their use of workers, regardless of their jobs' priorities."""

    __slots__ = ()

    def rank(self, child: Any, head: HeadKey) -> Rank:
        return 0, self.shares.virtual_time((child.name, 0)), child.name


class KeyValues(ByShare):
    """The key values of a fair queue. Among other queues, that queue is as old as its oldest job,
    so `by_age` has the same children."""

    __slots__ = ("by_age",)

    def __init__(self, name: str, shares: FairShares) -> None:
        super().__init__(name, shares)
        self.by_age = ByAge(name)

    def adopt(self, child: ByAge, head: HeadKey) -> bool:
        super().adopt(child, head)
        return self.by_age.add(child, head)


class ByTurn(Branch):
    """The queues of the tenant `name`, by priority and then in turn. `entries` is a sorted list
    instead of a heap, because each viewpoint begins at another queue."""

    __slots__ = ("_number_of",)

    def __init__(self, name: str, number_of: Callable[[str], int]) -> None:
        super().__init__(name)
        self._number_of = number_of

    def rank(self, child: Any, head: HeadKey) -> Rank:
        return head[0], self._number_of(child.name)

    def _seen_rank(self, child: Any, head: HeadKey, viewpoint: Viewpoint) -> Rank:
        return head[0], viewpoint.turn_of(self.name, *self.rank(child, head))

    def add(self, child: Ranked, head: HeadKey) -> bool:
        if len(self.entries) >= self._sweep_threshold:
            self._sweep()
        insort(self.entries, (self.rank(child, head), child.stamp, child))
        return True

    def _restore(self, passed: list[Entry]) -> None:
        for entry in passed:
            insort(self.entries, entry)

    def _pop_first(self, viewpoint: Viewpoint) -> Entry:
        return self.entries.pop(self._next_position(viewpoint))

    def _next_position(self, viewpoint: Viewpoint) -> int:
        entries, priority = self.entries, self.entries[0][0][0]
        number = viewpoint.next_turns.get((self.name, priority), viewpoint.first_turn)
        position = bisect_left(entries, ((priority, number),))
        return position if position < len(entries) and entries[position][0][0] == priority else 0

    def first(self, viewpoint: Viewpoint) -> Found | None:
        while self.entries:
            position = self._next_position(viewpoint)
            rank, stamp, child = self.entries[position]
            found: Found | None = child.first(viewpoint) if stamp == child.stamp else None
            if found is not None and found[0][0] == rank[0]:
                return found
            del self.entries[position]
            if found is not None:
                insort(self.entries, (self.rank(child, found[0]), stamp, child))
            elif stamp == child.stamp:
                self._forget(child)
        return None
