"""Records the CPU time and memory that workers report for attempts. A measurement enters the log
before the attempt's result."""

from collections.abc import Iterable, Sequence

from cluster.actors.errors import NotLeader, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.proposer import Proposal
from cluster.machine.stored.jobs.commands import MeasureJobs
from cluster.machine.stored.jobs.rows import AMOUNT_MAX
from cluster.raft_state import RaftState
from quorate.wire.frames.from_worker import MeasuredItem
from quorate.wire.workers import EndRequest

HELD_MAX = 20_000  # measurements buffered per worker, because their results may never come


class _MeasurementProposal:
    """A pending proposal of jobs' CPU and memory use. Its `MeasureJobs` command is built just
    before it is appended. Only then is the reporting delay known, which must not be billed to each
    of the attempts that shared a slot.
    """

    __slots__ = ("_items", "_raft", "_worker_id")

    def __init__(self, raft: RaftState, worker_id: int, items: Sequence[MeasuredItem]) -> None:
        self._raft, self._worker_id, self._items = raft, worker_id, items

    def build(self) -> list[Proposal]:
        items, jobs = self._items, self._raft.state.tables.jobs
        rows = [jobs.row(item.job_id) if item.took_ms else None for item in items]
        now_ms = self._raft.now_ms  # read as late as possible; the entry's time is taken next
        delays_ms = [
            0 if job is None else max(now_ms - job.started_ms - item.took_ms, 0)
            for item, job in zip(items, rows, strict=True)
        ]
        command = MeasureJobs(
            worker_id=self._worker_id,
            job_ids=[item.job_id for item in items],
            attempts=[item.attempt for item in items],
            cpu_us=[min(item.cpu_us, AMOUNT_MAX) for item in items],
            memory_bytes=[min(item.memory_bytes, AMOUNT_MAX) for item in items],
            slotless_ms=[
                min(i.slotless_ms + ms, AMOUNT_MAX) for i, ms in zip(items, delays_ms, strict=True)
            ],
            killed_children=tuple([item.job_id for item in items if item.killed_children]),
            read_public_id=tuple([item.job_id for item in items if item.read_public_id]),
            saw_stop=tuple([item.job_id for item in items if item.saw_stop]),
        )
        return [(command, None)]


def propose_measurements(node: NodeParts, worker_id: int, items: Sequence[MeasuredItem]) -> None:
    """Proposes the measurements without waiting for the commit."""
    if not items:
        return
    proposal = _MeasurementProposal(node.raft, worker_id, items)
    try:
        node.registry.completions.add_before_reports(proposal.build, len(items))
    except NotLeader, Overloaded:
        return


class StreamMeasurements:
    """Proposes the CPU and memory use that one worker connection reports. Measurements of attempts
    that shared a slot are held until the result arrives. Otherwise each attempt would be billed for
    the time in between.
    """

    __slots__ = ("_held", "_node", "_worker_id")

    def __init__(self, node: NodeParts, worker_id: int) -> None:
        self._node, self._worker_id = node, worker_id
        self._held: dict[int, MeasuredItem] = {}

    def take(self, items: Sequence[MeasuredItem]) -> None:
        if len(self._held) < HELD_MAX:
            self._held.update((item.job_id, item) for item in items if item.took_ms)
            items = [item for item in items if not item.took_ms]
        propose_measurements(self._node, self._worker_id, items)

    def flush_before_results(self, job_ids: Iterable[int]) -> None:
        """Proposes the held measurements of jobs whose results are about to be proposed."""
        if held := self._held:
            items = [held.pop(job_id) for job_id in job_ids if job_id in held]
            propose_measurements(self._node, self._worker_id, items)


def propose_final_measurement(
    node: NodeParts, worker_id: int, job_id: int, attempt: int, request: EndRequest
) -> None:
    """Proposes the measurements in an HTTP request that ends an attempt. A `worker_id` of 0 means
    the worker that runs the job."""
    is_unmeasured = request.cpu_seconds is request.memory_bytes is request.slotless_seconds is None
    if is_unmeasured and not (
        request.killed_children or request.read_public_id or request.saw_stop
    ):
        return
    job = node.raft.state.tables.jobs.row(job_id)
    if job is not None:
        cpu_us = round((request.cpu_seconds or 0) * 1e6)
        item = MeasuredItem(
            job_id,
            attempt,
            cpu_us,
            memory_bytes=request.memory_bytes or 0,
            slotless_ms=round((request.slotless_seconds or 0) * 1e3),
            took_ms=round((request.took_seconds or 0) * 1e3),
            killed_children=request.killed_children,
            read_public_id=request.read_public_id,
            saw_stop=request.saw_stop,
        )
        propose_measurements(node, worker_id or job.worker_id, [item])
