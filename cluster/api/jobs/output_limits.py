"""Checks job outputs against the size and nesting limits, however the result is reported."""

from __future__ import annotations

from cluster.actors.payloads.encryption_envelopes import parent_tenant
from cluster.actors.payloads.tenant_key_cache import tenant_of
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.machine import views
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.role_permissions import FINISH
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id, unknown_job
from cluster.services.base.parameters import Query
from cluster.services.jobs.output_limits import OutputChecker
from cluster.services.store.name_prefixes import file_prefixes_of
from quorate.wire.large_value_store import ENCRYPTS_HEADER
from quorate.wire.workers import OutputLimitAnswer

routes = Routes("jobs")


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/output-limit",
    "Show the output size limit of a running job",
    need=FINISH,
    problems=("conflict",),
)
async def output_limit(call: ApiRequest[None, Query]) -> OutputLimitAnswer:
    """The job's worker uses the limit to decide whether to store the output externally. If the
    file must be encrypted, a worker without the header X-Quorate-Encrypts is refused."""
    raft, job_id = call.node.raft, parse_job_id(call.path("job_id"))
    view = views.job(raft.state, job_id)
    if view is None or not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    outputs = OutputChecker(raft, call.node.settings.output_max_bytes)
    tenants = tenant_of(view.spec.queue), parent_tenant(view.payload)
    encrypt = call.node.data_keys.encrypts_files(*tenants)
    if encrypt and ENCRYPTS_HEADER not in call.request.headers:
        raise ProblemError(
            "conflict",
            "the job's tenant is encrypted, and this worker cannot encrypt large outputs: upgrade "
            "the worker, and install quorate-scheduler[secrets] there",
        )
    mark = file_prefixes_of(call.node).own
    threshold, bytes_max = outputs.offload_threshold(job_id), outputs.bytes_max_of(job_id)
    return OutputLimitAnswer(threshold, mark, encrypt, bytes_max)
