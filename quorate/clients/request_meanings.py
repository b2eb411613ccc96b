"""The constant headers that a node of release 0.7.0 needs during a rolling upgrade.

Without them, such a node gives some requests another meaning. For example, a unique key covers all
queues of a tenant. Later nodes ignore the headers. Delete this module when the SDK stops supporting
nodes of release 0.7.0.
"""

from collections.abc import Mapping
from typing import Any

MEANING_HEADER = "X-Quorate-Meaning"
KEY_MEANINGS = "keys-per-queue,expired-keys,waits-in-tenant"
EXISTING_TENANT = {MEANING_HEADER: "existing-tenant"}  # For the deletion of a tenant.
STRICT = {"X-Quorate-Strict": "true"}  # For a backfill, a list of dates and the mark of a step.


def may_use_keys(path: str, body: bytes | None, params: Mapping[str, Any] | None) -> bool:
    """Returns whether a request needs KEY_MEANINGS."""
    if body is None:
        return bool(params and params.get("unique_key"))
    return not path.startswith("/v1/jobs") or b"unique_key" in body
