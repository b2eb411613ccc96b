"""Applies the rules of repairs to the dead letters that a template's rollback replays."""

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.jobs.commands import Remade, RetryJobs
from cluster.machine.stored.jobs.rows import JobChanges, JobSpec
from cluster.services.base.errors import ProblemError
from cluster.services.repairs.job_plans import Options, plan_job
from cluster.services.repairs.preview import Preview
from cluster.services.repairs.unserved_jobs import UnservedJobs
from quorate.wire.repairs import YES, RepairedWork


class ReplayChecks:
    """Serves one request. Only durable functions can have marks, so the preview has only those."""

    def __init__(self, node: NodeParts, confirm: str | None) -> None:
        self._node = node
        self._confirm = confirm
        self._unserved_jobs = UnservedJobs(node.raft.state)
        self._previewed: dict[int, list[RepairedWork]] = {}
        self.preview = Preview()

    def add_to_preview(self, job: Remade) -> None:
        self._previewed[job.job_id] = work = self._work(job)
        self.preview.add(work)

    def require_served(self, spec: JobSpec) -> None:
        if problem := self._unserved_jobs.problem(spec):
            raise ProblemError("not_retryable", problem)

    def require_confirmed(self, job: Remade) -> None:
        """Raises ProblemError for a marked job that has failed or changed since the preview."""
        if self._confirm == YES or (work := self._work(job)) == self._previewed.get(job.job_id, []):
            return
        if Preview(work).answer().needs_confirmation:
            detail = "it has changed since the preview, and its replay needs a confirmation"
            raise ProblemError("conflict", detail)

    def _work(self, job: Remade) -> list[RepairedWork]:
        if job.job_id not in self._node.raft.state.tables.functions.by_job:
            return []
        options = Options(RetryJobs([job.job_id], 0, JobChanges(job.payload)))
        plan = plan_job(self._node, job.job_id, options)
        return plan.work if plan.problem is None else []  # The state machine refuses the others.
