"""GET /v1/jobs/{job_id}/output-limit: tells a worker which outputs to store externally."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import FINISH
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.jobs import output_limits as service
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
    job_id = parse_job_id(call.path("job_id"))
    can_encrypt = ENCRYPTS_HEADER in call.request.headers
    return service.output_limit(call.node, job_id, can_encrypt=can_encrypt)
