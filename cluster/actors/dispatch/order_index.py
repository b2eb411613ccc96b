"""Keeps the ready lines in order for each group of workers, and finds a worker's next job.

A `WorkerGroup` has one `Order` for each set of requirements among the jobs that it serves. A
worker's next job is the first one of all orders whose requirements it meets. So requirements only
filter, and the jobs that a worker does not fit cost it nothing.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappush
from typing import cast

from cluster.actors.dispatch.available_worker_index import (
    ANY_QUEUE,
    DispatchPool,
    DispatchPools,
    WorkerGroup,
)
from cluster.actors.dispatch.queues.blocked_lines import BlockedLines, Gate
from cluster.actors.dispatch.queues.keyed_lane import KeyLine
from cluster.actors.dispatch.queues.lanes import Line, Ranked
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.start_order import (
    Branch,
    ByAge,
    ByShare,
    ByTurn,
    Found,
    KeyValues,
    Rank,
    Search,
    Tenants,
    Viewpoint,
)
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.stored.jobs.requirements import Wants

EXACT_ORDERS_MAX = 8  # Per group, required label and gate. Further requirements share orders.
LISTED_ORDERS_MAX = 64  # The same bound for all gates together.
SWEEP_THRESHOLD_MIN = 1_000
QUEUE_NUMBERS_MIN = 100_000
MOVES_PER_LINE = 4  # Moving this many jobs between lines costs as much as ordering one line.

Label = tuple[str, str]
# The requirements, whether the lines may require more than those, and the gate.
OrderKey = tuple[Wants | None, bool, Gate | None]
# Returns the search for those lines of an order that a worker fits, or None if it fits all.
SearchOf = Callable[["Order"], Search | None]


class Order(Ranked):
    """The lines of one group that have the requirements `wants`. If the order `is_mixed`, they have
    at least those. With a `gate`, the order counts only while that is open."""

    def __init__(self, group: WorkerGroup, label: Label | None, key: OrderKey, root: ByAge) -> None:
        self.group = group
        self.label = label  # The required label under which the group lists this order.
        self.key = key
        self.wants, self.is_mixed, self.gate = key
        self.root = root
        self.fair_queues: dict[str, KeyValues] = {}
        self.is_awake = False

    def earliest(self) -> Rank:
        """Return a sort key that is no later than any job's, or () if more than age counts."""
        root = self.root
        if type(root) is ByAge and root.entries and not self.fair_queues:
            return root.entries[0][0]
        return ()

    def of_tenant(self, tenant: str) -> ByAge | None:
        return self.root.children.get(tenant) if isinstance(self.root, Tenants) else self.root


class OrderIndex:
    def __init__(self, ready: ReadyQueues, pools: DispatchPools, headroom: Headroom) -> None:
        self._ready = ready
        self._pools = pools
        self._headroom = headroom
        # A heap of the orders that may have a job for a free worker, by `ReadyQueues.rank`.
        self.awake: list[tuple[Rank, Order]] = []
        # Lines in reverse order, with the function that adds one of them and returns the cost.
        self._pending: deque[tuple[list[Line], Callable[[Line], int]]] = deque()
        self._queue_numbers: dict[str, int] = {}
        self._queue_numbers_max = QUEUE_NUMBERS_MIN
        self._orders_until_sweep = SWEEP_THRESHOLD_MIN

    # -- following the lines ---------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        ready = self._ready
        return bool(self._pending or ready.context.changed or ready.blocked.opened)

    def follow_groups(self) -> None:
        """Note the lines that new groups of workers serve."""
        ready, pools = self._ready, self._pools
        if pools.has_new_restrictions:
            pools.has_new_restrictions = ready.is_indexed = False
        is_restart = not ready.is_indexed or len(self._queue_numbers) > self._queue_numbers_max
        if not (is_restart or pools.new_groups):
            return
        groups = [*(pools.groups.values() if is_restart else pools.new_groups)]
        pools.new_groups.clear()
        if is_restart:
            self.clear()
            ready.is_indexed = True
        for group in groups:
            if group.runs_celery:
                ready.order_by_submission(group.queues)
            if not is_restart:
                queues = [""] if ANY_QUEUE in group.queues else group.queues
                lines: list[Line] = [line for queue in queues for line in ready.lines(queue)]
                self._pending.append((lines[::-1], partial(self._add_for_new_group, group)))
        if is_restart:
            ready.context.changed += ready.lines()
            self._queue_numbers_max = max(2 * len(ready.context.changed), QUEUE_NUMBERS_MIN)

    def clear(self) -> None:
        self._ready.is_indexed = False
        self._ready.blocked = BlockedLines(self._ready)
        self._ready.claims.clear()
        self._headroom.take_freed()
        self._pending.clear()
        self.awake.clear()
        if len(self._queue_numbers) > self._queue_numbers_max:
            self._queue_numbers.clear()
        for group in self._pools.groups.values():
            group.orders.clear()

    def catch_up(self, budget: int) -> int:
        """Put about `budget` changed lines in order, or all if there are fewer. Return how much of
        the budget is left."""
        changed, opened = self._ready.context.changed, self._ready.blocked.opened
        while budget > 0:
            if opened:
                budget -= self._reopen(opened.pop())
                continue
            if changed:  # New changes do not wait behind a long list.
                self._pending.appendleft(([*reversed(dict.fromkeys(changed))], self._add))
                changed.clear()
            if not self._pending:
                break
            lines, add = self._pending[0]
            while lines and budget > 0:
                budget -= add(lines.pop())
            if not lines:
                self._pending.popleft()
        return budget

    def _reopen(self, gate: Gate) -> int:
        if gate.unordered:
            self._pending.append(([*reversed(gate.unordered)], partial(self._add, gate=gate)))
            gate.unordered.clear()
        for order in gate.orders.values():
            self._list(order)
            self.wake(order)
        return 1

    def _add(self, line: Line, gate: Gate | None = None) -> int:
        """Add a line to an order of each group that serves it, and return the cost."""
        ready, keyed = self._ready, line.keyed
        if gate is None:
            ready.blocked.leave(line)
        elif line.gate is not gate:
            return 1
        line.stamp += 1
        groups = self._pools.groups_serving(line.key, line.wants)
        head = line.head() if groups else None
        if head is None:
            return 1
        if isinstance(line, KeyLine):
            if gate is None and not ready.blocked.room_for_keys(line, head):
                return 1
        elif keyed is not None and keyed.fair_by:
            moved = keyed.set_aside(None)
            self._pending.append(([line], self._add))
            return 1 + moved // MOVES_PER_LINE
        for group in groups:
            self._insert(group, line, head)
        return len(groups)

    def _add_for_new_group(self, group: WorkerGroup, line: Line) -> int:
        groups = self._pools.groups_serving(line.key, line.wants)
        if group not in groups:
            return 1
        is_unsorted = line.keyed is not None and line.keyed.fair_by and line is line.keyed.fifo
        if len(groups) == 1 or line.gate is not None or is_unsorted:
            return self._add(line)
        if (head := line.head()) is not None:
            self._insert(group, line, head)
        return 1

    def _order_for(self, group: WorkerGroup, wants: Wants | None, gate: Gate | None) -> Order:
        if self._orders_until_sweep <= 0:
            self._sweep()
        label = self._pools.rarest(wants.requires) if wants is not None else None
        listed = group.orders.get(label, {})
        key: OrderKey = wants, False, gate
        if wants is not None and key not in listed and _is_crowded(listed, gate):
            key = _coarse(wants), True, gate
        order = listed.get(key) if gate is None else gate.orders.get((group, label, key))
        if order is None:
            self._orders_until_sweep -= 1
            root = self._new_tenant(group, "")
            if self._headroom.tenants:
                root = Tenants("", self._ready.accounts.of_fleet(group.fleet))
            order = Order(group, label, key, root)
            order.wants = wants
            self._list(order)
            if gate is not None:
                gate.orders[group, label, key] = order
        if order.is_mixed and wants is not None and order.wants is not None:
            order.wants = common_wants([order.wants, wants])
        return order

    def _new_tenant(self, group: WorkerGroup, tenant: str) -> ByAge:
        if self._ready.has_weights:
            return ByShare(tenant, self._ready.accounts.of_fleet(group.fleet, tenant))
        return ByTurn(tenant, self.number_of) if group.takes_turns else ByAge(tenant)

    def _insert(self, group: WorkerGroup, line: Line, head: HeadKey) -> None:
        order = self._order_for(group, line.wants, line.gate)
        self.wake(order)
        queue = line.key[0]
        child: Ranked = line
        if self._ready.headroom is not None and self._headroom.fair_by(queue):
            shares = self._ready.accounts.of_key_values(queue)
            fair = order.fair_queues.get(queue)
            if fair is None or fair.shares is not shares:
                fair = order.fair_queues[queue] = KeyValues(queue, shares)
            if not _add_below(fair, line.share_value, line, head):
                return
            child = fair.by_age
            child.stamp += 1
        elif order.fair_queues:
            order.fair_queues.pop(queue, None)
        tenant = self._headroom.tenant_of(queue)
        known = order.of_tenant(tenant)
        node = known if known is not None else self._new_tenant(order.group, tenant)
        if isinstance(node, Branch):
            _add_below(node, queue, child, head)
        else:
            node.add(child, head)
        if known is None:
            cast(Tenants, order.root).adopt(node, head)

    def number_of(self, queue: str) -> int:
        """Return the queue's place in the cycle of turns."""
        return self._queue_numbers.setdefault(queue, len(self._queue_numbers))

    def wake(self, order: Order) -> None:
        if not order.is_awake and order.group.members & self._pools.free:
            order.is_awake = True
            heappush(self.awake, ((), order))

    def sleep_all(self) -> None:
        for _, order in self.awake:
            order.is_awake = False
        self.awake.clear()

    def _list(self, order: Order) -> None:
        order.group.orders.setdefault(order.label, {})[order.key] = order

    def _unlist(self, order: Order) -> None:
        listed = order.group.orders.get(order.label, {})
        if listed.get(order.key) is order:
            del listed[order.key]
            if not listed:
                del order.group.orders[order.label]

    def drop(self, order: Order) -> None:
        """Forget an order that has no jobs."""
        self._unlist(order)
        key = order.group, order.label, order.key
        if order.gate is not None and order.gate.orders.get(key) is order:
            del order.gate.orders[key]

    def _sweep(self) -> None:
        """Drop the empty orders that no worker has looked at."""
        groups = self._pools.groups.values()
        self._ready.accounts.keep_fleets({group.fleet for group in groups})
        orders = [each for g in groups for listed in g.orders.values() for each in listed.values()]
        self._orders_until_sweep = SWEEP_THRESHOLD_MIN + len(groups) + len(orders)
        for order in orders:
            if not order.root:
                self.drop(order)
                self._orders_until_sweep -= 1

    # -- a worker's next job ---------------------------------------------------------------------

    def orders_of(self, pool: DispatchPool) -> list[Order]:
        """Return orders that include all those whose labels the pool's workers have."""
        found: list[Order] = []
        for group in pool.groups:
            orders = group.orders
            if None in orders:
                found += orders[None].values()
            if len(orders) > (None in orders):
                for label in pool.labels.items():
                    if label in orders:
                        found += orders[label].values()
        for order in found[:]:
            if order.gate is not None and not order.gate.is_open:
                self._unlist(order)
                found.remove(order)
        return found

    def viewpoint_of(self, pool: DispatchPool) -> Viewpoint:
        if pool.viewpoint is None:
            pool.viewpoint = Viewpoint(int(pool.first_turn * len(self._queue_numbers)))
            pool.viewpoint.delay_ms = pool.groups[0].viewpoint.delay_ms
        return pool.viewpoint

    def first(
        self, orders: Sequence[Order], viewpoint: Viewpoint, search_of: SearchOf | None = None
    ) -> Found | None:
        """Return the line that comes first in all of these orders together."""
        best: Found | None = None
        for order in orders if search_of is None else sorted(orders, key=Order.earliest):
            if best is not None and best[0] < order.earliest():
                if search_of is not None:
                    break
                continue
            search = search_of(order) if search_of is not None else None
            root = order.root
            found = root.first(viewpoint) if search is None else root.search(viewpoint, search)
            if found is None:
                if not root.entries:
                    self.drop(order)
            elif best is None or self._is_before(found, best, order.group, viewpoint):
                best = found
        if best is None or not self._ready.accounts.key_values:
            return best
        fairest: tuple[Rank, Found] | None = None
        for order in orders:
            if (fair := order.fair_queues.get(best[1].key[0])) is None:
                continue
            search = search_of(order) if search_of is not None else None
            found = fair.first(viewpoint) if search is None else fair.search(viewpoint, search)
            if found is not None:
                head, line = found
                rank = head[0], fair.shares.virtual_time((line.share_value, head[0])), head
                fairest = (rank, found) if fairest is None or rank < fairest[0] else fairest
        if fairest is None or fairest[1][1] is best[1]:
            return best
        # A blocked job must be set aside first, because it may have made its queue the oldest.
        return fairest[1] if self._ready.blocked.room(best[1], best[0]) else best

    def _is_before(self, one: Found, other: Found, group: WorkerGroup, view: Viewpoint) -> bool:
        if one[1].key[0] == other[1].key[0]:
            return one[0] < other[0]
        return self._rank(one, group, view) < self._rank(other, group, view)

    def _rank(self, found: Found, group: WorkerGroup, viewpoint: Viewpoint) -> Rank:
        """Return the ranks of all nodes above a line as one sort key."""
        head, line = found
        queue, accounts = line.key[0], self._ready.accounts
        tenant = self._headroom.tenant_of(queue)
        turn: object = 0
        if self._ready.has_weights:
            turn = accounts.of_fleet(group.fleet, tenant).virtual_time((queue, head[0]))
        elif group.takes_turns:
            turn = viewpoint.turn_of(tenant, head[0], self.number_of(queue))
        used = accounts.of_fleet(group.fleet).virtual_time((tenant, 0))
        return used, tenant, head[0], turn, head


def _add_below(branch: Branch, name: str, child: Ranked, head: HeadKey) -> bool:
    """Add a child to the branch's node `name`. Return whether the branch may now come earlier."""
    node = branch.children.get(name)
    if node is None:
        node = ByAge(name)
    return node.add(child, head) and branch.adopt(node, head)


def _is_crowded(listed: dict[OrderKey, Order], gate: Gate | None) -> bool:
    """Return whether further requirements must share orders, which are slower to search."""
    if len(listed) >= LISTED_ORDERS_MAX:
        return True
    return sum(each.gate is gate for each in listed.values()) >= EXACT_ORDERS_MAX


def _coarse(wants: Wants) -> Wants:
    """Keep only the required labels, and round the amounts down to powers of two."""
    amounts = [(name, 1 << amount.bit_length() >> 1) for name, amount in wants.resources]
    return Wants(tuple(amounts), wants.requires)


def common_wants(several: Sequence[Wants]) -> Wants:
    """Return what all of these require. They have the same required labels and resource names."""
    amounts = map(min, zip(*[each.resources for each in several], strict=True))
    avoids = [label for label in several[0].avoids if all(label in w.avoids for w in several)]
    return Wants(tuple(amounts), several[0].requires, tuple(avoids))
