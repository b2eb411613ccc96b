"""How a request states a meaning that differs between applications.

MEANING_HEADER has a list of the words below, separated by commas. Nodes of earlier releases ignore
the header, and keep the meaning of their own release.
"""

from __future__ import annotations

MEANING_HEADER = "X-Quorate-Meaning"

NAMES_AS_WRITTEN = "names-as-written"  # No name in this request of a job gets the job's tenant.
KEYS_PER_QUEUE = "keys-per-queue"
EXPIRED_KEYS = "expired-keys"
WAITS_IN_TENANT = "waits-in-tenant"  # A workflow in a tenant's queues waits for its events.
EXISTING_TENANT = "existing-tenant"  # The deletion of a tenant is refused if none has the name.
