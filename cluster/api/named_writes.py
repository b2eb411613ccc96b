"""Keeps a write to a named resource, such as an alert, from overwriting what it has not seen.

Only the leader handles writes, and it has applied the entries of all earlier leaders. So a lock in
its memory is enough to make a check and the following command atomic.
"""

from __future__ import annotations

import asyncio
from typing import Any
from weakref import WeakValueDictionary

from cluster.api.access.tenant_name_prefixes import with_tenant
from cluster.api.endpoint_framework import ApiRequest, Header
from cluster.api.errors import ProblemError

IF_NONE_MATCH = Header(
    "If-None-Match", "With `*`, the request only creates. If the name is taken, it gets 412."
)


class _Locks(WeakValueDictionary[tuple[str, ...], asyncio.Lock]):
    """One lock for each resource that is being written."""


def write_lock(call: ApiRequest[Any, Any], kind: str) -> asyncio.Lock:
    """Returns the lock of the resource that the URL names."""
    names = map(with_tenant, call.request.match_info.values())
    return call.singleton(_Locks).setdefault((kind, *names), asyncio.Lock())


def refuse_overwrite(call: ApiRequest[Any, Any], subject: str) -> None:
    """Raises ProblemError if the request may only create. Call it if `subject` exists."""
    if call.request.headers.get(IF_NONE_MATCH.name, "").strip() == "*":
        raise ProblemError("version_mismatch", f"{subject} already exists; nothing was changed")
