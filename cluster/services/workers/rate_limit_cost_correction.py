"""Replaces a running job's estimated rate-limit costs with the actual ones."""

from __future__ import annotations

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.command_results import Rejected
from cluster.machine.jobs.commands import CorrectCost
from cluster.machine.jobs.keys.rate_limit_cost_correction import would_free_slot
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.job_ids import unknown_job
from cluster.services.workers.polling import identify_report
from quorate.wire.workers import UsedRequest


async def correct_costs(services_: NodeParts, given_id: str, request: UsedRequest) -> None:
    node, (worker_id, job_id, attempt) = (
        services_,
        identify_report(services_, given_id, request),
    )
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
