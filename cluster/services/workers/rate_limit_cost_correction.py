"""Replaces a running job's estimated rate-limit costs with the actual ones."""

import asyncio
from collections.abc import Callable, Sequence

from cluster.actors.errors import NotLeader, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.reducers.limits.cost_correction import would_free_slot
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CorrectCost
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.job_ids import unknown_job
from cluster.services.workers.polling import identify_report
from quorate.wire.frames.from_worker import UsedItem
from quorate.wire.workers import UsedRequest


async def correct_costs(node: NodeParts, job_id: int, request: UsedRequest) -> None:
    worker_id, attempt = identify_report(node, job_id, request)
    for name, cost in request.used.items():
        if would_free_slot(node.raft.state, job_id):
            return  # The estimate remains in effect.
        command = CorrectCost(worker_id, job_id, attempt, with_tenant(name), cost)
        result = await node.proposer.propose(command)
        if result is Rejected.UNKNOWN_KEY:
            text = "the job has no such key: name it in `keys` when you submit it"
            raise ProblemError("validation", text, pointer=f"/used/{name}")
        if result is Rejected.STALE_ATTEMPT and not views.was_issued(node.raft.state, job_id):
            raise unknown_job(job_id)
        if isinstance(result, Rejected):
            raise problem_from_rejection(result)


def propose_costs(
    node: NodeParts, worker_id: int, items: Sequence[UsedItem], answer: Callable[[list[int]], None]
) -> None:
    """Commits the reports of a worker's stream, and then calls `answer` with the ids of the jobs
    whose reports may not have been applied."""
    refused = []
    proposals: list[tuple[int, asyncio.Future[Result]]] = []
    for item in items:
        command = CorrectCost(
            worker_id, item.job_id, item.attempt, with_tenant(item.key), item.cost
        )
        if not _is_of_running_job(node, command):
            refused.append(item.job_id)
            continue
        try:
            proposals.append((item.job_id, node.proposer.propose(command)))
        except NotLeader, Overloaded:
            refused.append(item.job_id)

    def on_done(_: object) -> None:
        answer(refused + [job_id for job_id, proposal in proposals if not _is_applied(proposal)])

    futures = [proposal for _, proposal in proposals]
    asyncio.gather(*futures, return_exceptions=True).add_done_callback(on_done)


def _is_of_running_job(node: NodeParts, command: CorrectCost) -> bool:
    """Only the job's own worker may report here. The reducer accepts any for a suspended job."""
    tables = node.raft.state.tables
    job = tables.jobs.row(command.job_id)
    if job is None or job.state != lifecycle.RUNNING or job.worker_id != command.worker_id:
        return False
    return any(key.name == command.key for key in tables.job_keys.of(job.id))


def _is_applied(proposal: asyncio.Future[Result]) -> bool:
    if proposal.cancelled() or proposal.exception():
        return False
    return not isinstance(proposal.result(), Rejected)
