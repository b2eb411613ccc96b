"""Describes the tenant's job that has sent the current request from a shared worker.

The header `X-Quorate-Job-Tenant` has a tenant and, from the SDK, a mode:

* `red` and `red; strict`: the request acts as if it had a key of the tenant.
* `red; compatible`: the SDK of 0.7.0 has no application with a name, as in a `command` job with a
  bare `Client`. The request is refused if `red` is a tenant, because acting for the tenant would
  move its jobs to other queues.
* `red,blue; no-job-strict` and `*; no-job`: a worker of these tenants submits from outside any job.
"""

from aiohttp import web

from cluster.machine.state import State
from cluster.services.access.principals import Principal, for_job_of, names_a_tenant
from cluster.services.access.sending_job import OUTSIDE, UPGRADE_STEPS, SendingJob
from cluster.services.base.errors import ProblemError
from quorate.wire.cluster import TENANT_HEADER
from quorate.wire.cluster_identity import SOURCE_HEADER

COMMAND_STEPS = "docs/run/upgrade.md#programs-that-tenants-jobs-start"


def sending_job(request: web.Request, state: State, key: Principal) -> SendingJob | None:
    """Returns the job that has sent a request with the SDK, if it has a tenant and `key` has
    none. Raises ProblemError for the mode `compatible`."""
    tenant, _, mode = request.headers.get(TENANT_HEADER, "").partition("; ")
    if mode not in ("strict", "compatible"):
        return None
    acting = for_job_of(state, key, tenant)
    if not acting.shared_key:
        return None
    if mode == "compatible":
        raise ProblemError(
            "forbidden",
            f"A job of the tenant {tenant} has sent this request with the SDK of 0.7.0, either "
            "from an application without a name, or from a program of its own, as in a `command` "
            'job. Name the application, as in Scheduler(name="shop"), or upgrade the SDK of that '
            f"program. Its jobs then go to the tenant's queues, such as {tenant}.default, so serve "
            f"those or use {OUTSIDE}. See {UPGRADE_STEPS} and {COMMAND_STEPS}.",
        )
    return SendingJob(key, acting) if acting.rights else None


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
