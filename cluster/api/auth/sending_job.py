"""Describes the tenant's job that has sent the current request from a shared worker.

The header `X-Quorate-Job-Tenant` has a tenant and, from the SDK, a mode:

* `red` and `red; strict`: the request acts as if it had a key of the tenant.
* `red,blue; no-job-strict` and `*; no-job`: a worker of these tenants submits from outside any job.
"""

from aiohttp import web

from cluster.machine.state import State
from cluster.services.access.principals import Principal, for_job_of, names_a_tenant
from cluster.services.access.sending_job import OUTSIDE, SendingJob
from cluster.services.base.errors import ProblemError
from quorate.wire.cluster import TENANT_HEADER
from quorate.wire.cluster_identity import SOURCE_HEADER


def sending_job(request: web.Request, state: State, key: Principal) -> SendingJob | None:
    """Returns the job that has sent a request with the SDK, if it has a tenant and `key` has
    none."""
    tenant, _, mode = request.headers.get(TENANT_HEADER, "").partition("; ")
    if mode != "strict":
        return None
    acting = for_job_of(state, key, tenant)
    return SendingJob(key, acting) if acting.shared_key and acting.rights else None


def source_tenant(request: web.Request, key: Principal) -> str:
    """Returns the tenant whose job has sent a request with a key without a tenant, or ""."""
    tenant, _, mode = request.headers.get(TENANT_HEADER, "").partition("; ")
    if key.tenant or mode.startswith("no-job"):
        return ""
    return tenant or request.headers.get(SOURCE_HEADER, "")


def require_job(request: web.Request, state: State, key: Principal) -> None:
    """Raises ProblemError if a worker that serves tenants submits from outside any job."""
    tenants, _, mode = request.headers.get(TENANT_HEADER, "").partition("; ")
    if key.tenant or not mode.startswith("no-job") or not names_a_tenant(state, tenants):
        return
    text = (
        "A worker that runs the jobs of tenants submits from outside any job, so the request has "
        "no tenant's encryption, keys or cache. In a job, start threads with asyncio.to_thread or "
        f"contextvars.copy_context().run. If you mean no tenant, use {OUTSIDE}."
    )
    raise ProblemError("forbidden", text)
