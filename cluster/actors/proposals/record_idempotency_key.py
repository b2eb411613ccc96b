"""Records an idempotency key in the same log entry as the first command of its request.

So a later leader knows the key if, and only if, the request has begun to take effect.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass

from cluster.machine.commands import SubmitJobs


@dataclass(slots=True)
class RequestMark:
    """`command` is a submission without jobs, which stores nothing but the key. It is None once the
    proposer has taken it, and when the request is over."""

    command: SubmitJobs | None


# Set by the API for the request that it is answering.
REQUEST_MARK: ContextVar[RequestMark | None] = ContextVar("request_mark", default=None)
