"""Confines a bulk action to the jobs that its dry run has counted and the user has not excluded."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol, Self

from cluster.actors.node_parts import NodeParts
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import job_id_of
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.selection_summary import count_tasks
from quorate.wire.bulk_operations import Counted
from quorate.wire.jobs import JobId


class BoundedRequest(Protocol):
    dry_run: bool
    exclude: list[JobId]
    counted: str | None
    undo: str | None


class Bounds(NamedTuple):
    """A selection has only jobs with ids below `below_id` that had their status at `at_ms`. 0
    means no bound. With `counts_all`, the scan continues beyond the jobs of one request."""

    excluded: frozenset[int] = frozenset()
    below_id: int = 0
    at_ms: int = 0
    jobs_max: int | None = None
    counts_all: bool = False

    @classmethod
    def of(cls, node: NodeParts, request: BoundedRequest) -> Self:
        """Raises ProblemError for an excluded id that cannot be read."""
        excluded = set()
        for position, text in enumerate(request.exclude):
            if (job_id := job_id_of(text)) is None:
                raise validation_error(f"/exclude/{position}", "this is not the id of a job")
            excluded.add(job_id)
        bounds = cls(frozenset(excluded), counts_all=request.dry_run)
        if request.counted is not None:
            below_id, at_ms, jobs = map(int, request.counted.split("-"))
            bounds = bounds._replace(below_id=below_id, at_ms=at_ms)
            is_first_part = request.undo is None
            return bounds._replace(jobs_max=jobs, counts_all=is_first_part or request.dry_run)
        if request.dry_run:
            state = node.raft.state
            return bounds._replace(below_id=state.next_job_id, at_ms=state.now_ms)
        return bounds

    def is_too_late(self, time_ms: int) -> bool:
        return 0 < self.at_ms < time_ms

    def require_within_count(self, jobs: int) -> None:
        """An old job can match again, for example if it waits for a retry. Raises ProblemError."""
        if self.jobs_max is not None and jobs > self.jobs_max:
            raise ProblemError(
                "conflict",
                f"{jobs:,} jobs match now, but {self.jobs_max:,} were counted; nothing was "
                "changed: count them again",
            )

    async def counted(self, node: NodeParts, job_ids: Sequence[int]) -> Counted:
        token = f"{self.below_id}-{self.at_ms}-{len(job_ids)}"
        return Counted(token, len(job_ids), tasks=await count_tasks(node, job_ids))


UNBOUNDED = Bounds()
