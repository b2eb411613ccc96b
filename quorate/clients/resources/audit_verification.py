"""Checks an audit trail: whether an entry is missing, or was changed after it was written."""

import hashlib
from collections.abc import Iterable

import msgspec

from .access import AuditEntry

_encode = msgspec.json.Encoder().encode


OF_TENANT = (
    "a key of a tenant sees only its own entries, so it cannot verify the audit trail: "
    "use a key of an admin of the cluster"
)


def digest_of(entry: AuditEntry, before: str) -> str:
    """Computes an entry's expected digest from `before`, the digest of the previous entry."""
    head = _encode([entry.number, entry.at_ms, entry.by, entry.action, entry.target])
    parts = (bytes.fromhex(before), head, bytes(entry.before), bytes(entry.after))
    return hashlib.sha256(b"\n".join(parts)).hexdigest()


def find_audit_problems(entries: Iterable[AuditEntry]) -> list[str]:
    """Verifies entries, given oldest first, and returns one message per problem. The first entry's
    digest can be checked only if it is entry 1."""
    problems: list[str] = []
    previous, number, digest = None, 0, ""
    for entry in entries:
        if entry.number is None or entry.digest is None:
            return [OF_TENANT]
        if previous is not None and entry.number == number:
            if entry != previous:
                problems.append(f"entry {entry.number} is there twice, with different content")
            continue
        if previous is not None and entry.number != number + 1:
            problems.append(f"entries {number + 1} to {entry.number - 1} are missing")
        elif (previous or entry.number == 1) and digest_of(entry, digest) != entry.digest:
            problems.append(f"entry {entry.number} or the one before it was changed")
        previous, number, digest = entry, entry.number, entry.digest
    return problems
