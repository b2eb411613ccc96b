"""Makes the requests of a running job act for that job's tenant.

A shared worker's API key has no tenant, and sees the queue `mail` of the tenant `red` as
`red.mail`. Each request of a job therefore names the part of its queue before the first dot. The
node ignores that name unless such a tenant exists and the API key has no tenant of its own.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..wire.cluster import TENANT_HEADER
from .current_job import CURRENT

_match_prefix = re.compile(r"([a-z0-9_-]{1,40})\.").match
_is_outside = ContextVar("quorate_outside_tenant", default=False)


class ProcessJob:
    """The queue of the job that has this whole process to itself, as in a process pool, a command
    or a container. It also applies to threads that lack the job's context variables."""

    queue = os.environ.get("QUORATE_QUEUE", "") if "QUORATE_JOB_ID" in os.environ else ""


def job_tenant() -> str:
    """Returns the tenant that a request from here names, or ""."""
    get_context = CURRENT.get(None)
    queue = ProcessJob.queue if get_context is None else get_context().queue
    if "." not in queue or _is_outside.get():
        return ""
    return found[1] if (found := _match_prefix(queue)) else ""


def tenant_headers() -> dict[str, str]:
    return {TENANT_HEADER: tenant} if (tenant := job_tenant()) else {}


@contextmanager
def outside_tenant() -> Iterator[None]:
    """Returns a context manager in which a job's requests do not act for the job's tenant.

    On a shared worker, use it for resources that belong to no tenant or to another tenant. The API
    key still limits what the requests may do. It has no effect on the methods of `Context`.
    """
    token = _is_outside.set(True)
    try:
        yield
    finally:
        _is_outside.reset(token)
