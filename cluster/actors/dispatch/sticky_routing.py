"""Sticky routing: sends jobs with the same key value to the same worker, their *home*.

A home only ranks the workers, so no slot stays idle. If there is a backlog, a worker's own jobs may
overtake jobs whose home is full, for a limited time.
"""

from collections import OrderedDict
from collections.abc import Sequence

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.dispatch.order_index import Order
from cluster.actors.dispatch.queues.keyed_lane import key_value
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.start_order import Found, Search, Viewpoint
from cluster.actors.workers.session import Session
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey

OVERTAKE_MS = 5_000  # How long other jobs may overtake a job.
OVERTAKEN_MAX = 10_000  # The oldest records are dropped. Their jobs have usually started.
SCANNED_MAX = 32  # Waiting jobs among which a worker looks for one of its own.


class StickyRouter:
    def __init__(self, pools: DispatchPools, ready: ReadyQueues) -> None:
        self._pools = pools
        self._ready = ready
        self._overtaken_since: OrderedDict[int, int] = OrderedDict()  # By job id.

    def value_of(self, line: Line, job_id: int) -> str:
        """Return the job's value for its queue's sticky key, or "" if it has none."""
        name = self._ready.sticky.get(line.key[0])
        return key_value(self._ready.context.keys_by_job.get(job_id), name) if name else ""

    def overtaker(
        self, found: Found, session: Session, orders: Sequence[Order], viewpoint: Viewpoint
    ) -> Found:
        """Return the job that the worker takes in place of `found`. That is a later job of the same
        lane and priority if the worker is its home, and not the home of `found`."""
        head, line = found
        pools, now_ms = self._pools, self._ready.context.now_ms
        homes = pools.preferred(
            pools.suitable(line.wants, pools.serving(line.key, line.wants)), line.wants
        )
        overtaken: list[int] = []

        def is_own(job_id: int) -> bool:
            value = self.value_of(line, job_id)
            if value and pools.homes.choose(value, homes, only=session.bit):
                return True
            overtaken.append(job_id)
            return False

        def is_own_line(other: Line, first: HeadKey) -> bool:
            return other.keyed is line.keyed and first[0] == head[0] and is_own(first[2])

        if (
            not homes & session.bit
            or not self.value_of(line, head[2])
            or now_ms - self._overtaken_since.get(head[2], now_ms) >= OVERTAKE_MS
            or is_own(head[2])
        ):
            return found
        later: Found | None = None
        for order in orders:
            if later is None and (fair := order.fair_queues.get(line.queue)) is not None:
                later = fair.search(viewpoint, Search(is_own_line, SCANNED_MAX))
        if line.keyed is not None and line is line.keyed.fifo:
            later = line.keyed.single_out(head[0], is_own, SCANNED_MAX)
        if later is None or not self._ready.blocked.room(later[1], later[0]):
            return found
        for job_id in overtaken:
            self._overtaken_since.setdefault(job_id, now_ms)
        while len(self._overtaken_since) > OVERTAKEN_MAX:
            self._overtaken_since.popitem(last=False)
        return later
