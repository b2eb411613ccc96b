"""Checks an audit trail: whether an entry is missing, or was changed after it was written."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec

from .access import AuditEntry

_encode = msgspec.json.Encoder().encode


OF_TENANT = (
    "a key of a tenant sees its own entries alone: an admin of the cluster can check the trail"
)


def digest_of(entry: AuditEntry, before: str) -> str:
    """What the entry's digest has to be behind one with the digest `before`."""
    head = _encode([entry.number, entry.at_ms, entry.by, entry.action, entry.target])
    parts = (bytes.fromhex(before), head, bytes(entry.before), bytes(entry.after))
    return hashlib.sha256(b"\n".join(parts)).hexdigest()


def faults(entries: Iterable[AuditEntry]) -> list[str]:
    """What is wrong with entries, oldest first; one sentence each. The oldest can only be checked
    if it is the first that ever was."""
    found: list[str] = []
    last, number, digest = None, 0, ""
    for entry in entries:
        if entry.number is None or entry.digest is None:
            return [OF_TENANT]
        if last is not None and entry.number == number:
            if entry != last:
                found.append(f"entry {entry.number} is there twice, and differs")
            continue
        if last is not None and entry.number != number + 1:
            found.append(f"entries {number + 1} to {entry.number - 1} are missing")
        elif (last or entry.number == 1) and digest_of(entry, digest) != entry.digest:
            found.append(f"entry {entry.number} or the one before it was changed")
        last, number, digest = entry, entry.number, entry.digest
    return found
