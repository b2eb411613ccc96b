"""How a request states a meaning that differs between applications.

MEANING_HEADER has a list of the words below, separated by commas. Nodes of earlier releases ignore
the header, and keep the meaning of their own release.
"""

from __future__ import annotations

from .compatibility import Behaviour

MEANING_HEADER = "X-Quorate-Meaning"

NAMES_AS_WRITTEN = "names-as-written"  # No name in this request of a job gets the job's tenant.
KEYS_PER_QUEUE = "keys-per-queue"
EXPIRED_KEYS = "expired-keys"

KEYS_IN_TENANTS = Behaviour(
    "A unique key that an API key without a tenant or `--queues` uses in a tenant's queue",
    "strict",
    "The key covers all queues of that tenant, and `ByKey` needs no queue.",
    "The key covers one queue, and `send(ByKey(...))` must name that queue.",
)
LISTS_BY_KEY = Behaviour(
    "`jobs.list(name=..., key=...)` when no job holds the key",
    "strict",
    "The list is empty.",
    "The list has the jobs whose key has expired.",
)
