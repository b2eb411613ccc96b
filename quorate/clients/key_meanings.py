"""States in a request what its unique keys and its waits mean."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from ..wire.compatibility import KEYS_IN_TENANTS, LISTS_BY_KEY, WAITS_OF_WORKFLOWS, Mode
from ..wire.request_meanings import EXPIRED_KEYS, KEYS_PER_QUEUE, WAITS_IN_TENANT

_ROWS = {
    KEYS_PER_QUEUE: KEYS_IN_TENANTS,
    EXPIRED_KEYS: LISTS_BY_KEY,
    WAITS_IN_TENANT: WAITS_OF_WORKFLOWS,
}
ALL_KEY_MEANINGS = f"{KEYS_PER_QUEUE},{EXPIRED_KEYS}"


@cache
def key_meanings(mode: Mode) -> str:
    """Returns the value of MEANING_HEADER for an application, or ""."""
    return ",".join(word for word, row in _ROWS.items() if row.applies_to(mode))


def may_use_keys(path: str, body: bytes | None, params: Mapping[str, Any] | None) -> bool:
    """Returns whether a request needs the header, which keeps it off the fast path of an older
    node."""
    if body is None:
        return bool(params and params.get("unique_key"))
    return not path.startswith("/v1/jobs") or b"unique_key" in body
