"""Finds the cell in which a new job lives, and refuses the jobs that would cross a shard.

A job of a sharded task lives in the cell of its value, and the other jobs of its application live
in `home`. The task's declaration and the request decide, and never the sender.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple, Self

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.cells.tables import HOME, ID_RANGE_BITS
from cluster.machine.stored.jobs.rows import JobKey, JobSpec
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.stored.shards.tables import ShardMaps
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id
from cluster.services.jobs.batches import CompactBatch
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    are_defaults_off,
    declared_options_of,
)
from cluster.services.jobs.lookup_and_listing import find_job_on_any_node
from cluster.services.manifests.sharded_tasks import is_sharded_in_some_version
from quorate.wire import shard_rules as rules
from quorate.wire.jobs import JobRequest
from quorate.wire.shard_rules import IN_HOME, SHARDED, SPANS_SHARDS, UNAFFECTED, Paths, Shard
from quorate.wire.shards import value_in_unique_key

JOBS_PER_STEP = 100

Batch = list[JobRequest | ProblemError] | CompactBatch


class InOtherCellError(ProblemError):
    """The request belongs to `cell`, and the router forwards it there."""

    def __init__(self, cell: str) -> None:
        super().__init__("spans_cells", f"This job belongs to the cell {cell}. Send it there.")
        self.cell = cell


class TaskPlacement(NamedTuple):
    placement: str = UNAFFECTED
    paths: Paths = ()
    is_declared: bool = True


class Shards:
    """The shard map together with the tasks' declarations. An instance serves one request."""

    def __init__(self, node: NodeParts, shard_map: ShardMap) -> None:
        self.map = shard_map
        self.key = shard_map.key
        self.own_cell = directory.own_cell(node.raft.state)
        self.values = set[str]()  # Those of the batch's valid jobs. "" stands for unsharded ones.
        self._node = node
        self._tasks: dict[tuple[str, str], TaskPlacement] = {}

    @classmethod
    def of(cls, node: NodeParts, supposed: ShardMap | None = None) -> Self | None:
        """Returns None if there is no map, or if the request concerns only a tenant's work."""
        shard_map = supposed or node.raft.state.tables[ShardMaps].active
        if shard_map is None or PRINCIPAL.get().tenant or are_defaults_off():
            return None
        return cls(node, shard_map)

    def of_task(self, task: str, queue: str) -> TaskPlacement:
        """An empty `queue` stands for the queue of a job that names none."""
        found = self._tasks.get((task, queue))
        if found is None:
            found = self._tasks[task, queue] = self._look_up(task, queue)
        return found

    def _look_up(self, task: str, queue: str) -> TaskPlacement:
        tenant, options = declared_options_of(self._node, task, queue or None)
        if tenant:
            return TaskPlacement()
        if options is None:
            return TaskPlacement(is_declared=False)
        if paths := rules.sharded_paths(options, self.key):
            return TaskPlacement(SHARDED, paths)
        return TaskPlacement(IN_HOME if options.shard_by == self.key else UNAFFECTED)

    def placement_of(self, task: str, queue: str) -> str:
        return self.of_task(task, queue).placement

    def of_request(self, job: Any) -> Shard:
        if job.name is UNSET or job.command is not None:
            return Shard()
        placement, paths, is_declared = self.of_task(job.name, job.queue or "")
        if paths or not is_declared or (placement == IN_HOME and self._is_in_transition(job)):
            return Shard(placement, rules.value_of(job, self.key, paths))
        return Shard(placement)

    def _is_in_transition(self, job: Any) -> bool:
        """Returns whether the job has the shard key from a canary, or from a release that was
        rolled back. A task can gain or lose the key only while all jobs live in `home`."""
        if self.key not in (job.keys or ()) or self.map.cells != (HOME,):
            return False
        return is_sharded_in_some_version(self._node, job.name, self.key)

    def of_stored(self, spec: JobSpec, keys: Iterable[JobKey]) -> Shard:
        placement, paths, is_declared = self.of_task(spec.name, spec.queue)
        if paths or not is_declared:
            return Shard(placement, self.value_in(keys))
        return Shard(placement)

    def value_in(self, keys: Iterable[JobKey]) -> str:
        return next((each.value for each in keys if each.name == self.key), "")

    def cell_of(self, shard: Shard) -> str:
        """Returns "" for a job that shards do not affect."""
        if shard.placement == SHARDED:
            return self.map.cell_of(shard.value)
        return HOME if shard.placement == IN_HOME else ""

    def cell_of_unique_key(self, task: str, queue: str, unique_key: str) -> str:
        return self.cell_of(Shard(self.placement_of(task, queue), value_in_unique_key(unique_key)))

    def fault_of(self, job: Any, shard: Shard) -> str:
        return rules.job_fault(job, self.key, shard, self.of_request)

    async def cell_of_batch(self, items: list[Any]) -> str:
        """Returns the cell that has to answer a batch, or "" if shards affect none of its jobs.
        Replaces each job that would cross a shard with its error. Raises ProblemError."""
        slicer = TimeSlicer(self._node.clock)
        targets = set[str]()
        unaffected_queues = set[str]()
        is_affected = False
        for position, job in enumerate(items):
            if position % JOBS_PER_STEP == JOBS_PER_STEP - 1:
                await slicer.step()
            if isinstance(job, ProblemError):
                continue
            shard = self.of_request(job)
            fault = rules.job_fault(job, self.key, shard, self.of_request)
            if not fault and job.depends_on:
                fault = await self._dependency_fault(job, shard)
            if fault:
                items[position] = ProblemError(SPANS_SHARDS, fault)
                is_affected = True
                continue
            self.values.add(shard.value if shard.placement == SHARDED else "")
            if shard.placement == UNAFFECTED:
                unaffected_queues.add(job.queue or DEFAULT_QUEUE)
            else:
                targets.add(self.cell_of(shard))
        if not targets:
            return self.own_cell if is_affected and not unaffected_queues else ""
        usual_cell = PRINCIPAL.get().cell or HOME
        state = self._node.raft.state
        targets.update(directory.owner_of(state, each) or usual_cell for each in unaffected_queues)
        if len(targets) > 1:
            raise self._batch_error(f"belong to the cells {', '.join(sorted(targets))}")
        return targets.pop()

    def require_one_value(self) -> None:
        """Lets a map that lists only `home` refuse a checked batch that more cells could refuse."""
        if self.map.cells == (HOME,) and len(self.values) > 1:
            raise self._batch_error("would belong to several cells once the shard map has them")

    def _batch_error(self, reason: str) -> ProblemError:
        return ProblemError(
            "spans_cells",
            f"The jobs of this batch {reason}. Nothing was submitted. Send one batch for each "
            f'{self.key}, or submit through Scheduler(shard_by="{self.key}"), which divides a '
            "batch.",
        )

    async def _dependency_fault(self, job: JobRequest, shard: Shard) -> str:
        table = directory.cells(self._node.raft.state)
        numbers = {row.number for row in table.rows() if row.name in self.map.cells} - {0}
        for text in job.depends_on or ():
            with suppress(ProblemError):  # The submission reports a job that it cannot find.
                job_id = parse_job_id(text)
                if shard.placement == IN_HOME and job_id >> ID_RANGE_BITS in numbers:
                    return rules.dependency_fault(self.key)
                spec = (await find_job_on_any_node(self._node, job_id)).spec
                if self.placement_of(spec.name, spec.queue) == SHARDED:
                    return rules.dependency_fault(self.key)
        return ""

    def require_here(self, cell: str) -> None:
        if cell and cell != self.own_cell:
            raise InOtherCellError(cell)

    async def require_job_here(self, job: JobRequest) -> None:
        """Raises ProblemError unless this cell may store the job."""
        items: list[Any] = [job]
        cell = await self.cell_of_batch(items)
        if isinstance(items[0], ProblemError):
            raise items[0]
        self.require_here(cell)

    async def checked_batch(self, items: Batch) -> Batch:
        """Returns the batch with an error in place of each job that would cross a shard. Raises
        ProblemError unless this cell may store the other jobs."""
        if not isinstance(items, CompactBatch):
            self.require_here(await self.cell_of_batch(items))
            return items
        if self.of_request(items.head).placement != SHARDED:
            head: list[Any] = [items.head]
            self.require_here(await self.cell_of_batch(head))
            if head[0] is items.head:
                return items
        return await self.checked_batch([*items.as_requests()])


def require_unsharded(node: NodeParts, definition: Any, *, is_template: bool = False) -> None:
    """Raises ProblemError if a schedule, rule, webhook, template or workflow would start a sharded
    job, or would start a sharded application's other work outside `home`."""
    if (shards := Shards.of(node)) is None:
        return
    if fault := rules.definition_fault(definition, shards.key, shards.placement_of):
        raise ProblemError(SPANS_SHARDS, fault)
    if shards.own_cell == HOME or is_template:
        return
    if task := home_task_in(shards, definition):
        raise ProblemError(
            "spans_cells",
            f"The task {task} belongs to a sharded application, and runs in the cell home. Leave "
            "out `--cell`, and any `@` at the end of the API key.",
        )


def home_task_in(shards: Shards, definition: Any) -> str:
    """Returns a task of the definition that must run in `home`, or ""."""
    for job in rules.jobs_in(definition):
        task = rules.task_of(job)
        if shards.placement_of(task, rules.queue_of(job)) == IN_HOME:
            return task
    return ""
