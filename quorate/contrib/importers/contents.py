"""A fingerprint of an imported entry, stored as a tag of its schedule.

The next import compares fingerprints to see what changed in the source, and updates only those
parts. Changes that were made by hand in the meantime, such as a calendar or more retries, are kept.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import msgspec

from .planned import Planned

CONTENT = "imported-as:"  # followed by a hash of the name and a short hash of each part
HASH_CHARACTERS = 4  # 24 bits; all parts together have to fit into a tag
ABSENT = "." * HASH_CHARACTERS

# Fields that are updated together. Add new parts at the end, because stored tags use this order.
PARTS = (
    ("schedule", "every_seconds", "anchor", "at", "any_of", "timezone"), ("name",), ("payload",),
    ("tags",), ("overlap",), ("catchup",), ("max_retries",), ("timeout_seconds",), ("requires",),
    ("queue",), ("priority",), ("jitter_seconds",), ("paused", "note"), ("retry",),
    ("total_timeout_seconds",), ("catchup_window_seconds",), ("resources",), ("start_at",),
    ("end_at",), ("max_executions",), ("on_success",), ("queue_timeout_seconds",), ("dst",),
)  # fmt: skip
_KNOWN = frozenset(name for part in PARTS for name in part)


def content(each: Planned) -> str:
    """The fingerprint tag of an entry."""
    assert each.body.keys() <= _KNOWN, each.body.keys() - _KNOWN
    hashes = "".join(_of_part({n: each.body[n] for n in part if n in each.body}) for part in PARTS)
    return f"{name_tag(each.name)}-{hashes.rstrip('.')}"


def name_tag(name: str) -> str:
    """The prefix of the fingerprint tag of an entry with this name."""
    return f"{CONTENT}{short_hash(name)[:8]}"


def name_part(tag: str) -> str:
    return tag.rpartition("-")[0]


def changes(before: str, after: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """The fields that differ between two fingerprints, with their values in `body`, or None if they
    were removed. Without an old fingerprint, only timing, task and payload are updated."""
    old, new = (tag.rpartition("-")[2] for tag in (before, after))
    found: dict[str, Any] = {}
    for at, part in enumerate(PARTS if old else PARTS[:3]):
        here = slice(at * HASH_CHARACTERS, (at + 1) * HASH_CHARACTERS)
        if (old[here] or ABSENT) != (new[here] or ABSENT):
            found |= {name: body.get(name) for name in part}
    return found


def short_hash(value: Any) -> str:
    return _digest(value, 6).hex()


def _of_part(fields: Mapping[str, Any]) -> str:
    return b64encode(_digest(fields, 3), b"_+").decode() if fields else ABSENT


def _digest(value: Any, size: int) -> bytes:
    raw = msgspec.json.encode(value, order="deterministic")
    return blake2b(raw, digest_size=size).digest()
