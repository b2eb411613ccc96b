"""Reads the audit log, which records who changed what, and when."""

import re
from collections.abc import Iterator
from hashlib import blake2b
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Raw, Struct
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.reducers.audit import views as audit_views
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State
from cluster.machine.stored.access.tables import Keys
from cluster.machine.stored.audit.rows import JSON_NULL, Entry
from cluster.machine.stored.audit.tables import signature_tenant
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field
from quorate.wire.base import JsonValue, Time


class AuditEntryAnswer(Struct):
    """One entry of the audit log. `digest` is the SHA-256 of four lines: the bytes of the previous
    digest, the JSON array [number, at_ms, by, action, target] without spaces, `before`, and
    `after`. `number` and `digest` are null for a tenant's key, which cannot see other tenants'
    entries. `definition` is the deleted or replaced schedule or calendar, in a form that can be
    stored again. The digest does not cover it."""

    number: int | None
    at: Time | None
    at_ms: int
    by: str
    action: str
    target: str
    before: JsonValue
    after: JsonValue
    digest: Annotated[str | None, Meta(description="In hexadecimal digits.")]
    definition: JsonValue


class AuditQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`tenant` selects the changes made with that tenant's keys; `default` selects keys without a
    tenant. Each tenant's newest changes are kept even if other tenants have filled the log."""

    tenant: str = ""


class AuditAnswer(Struct):
    items: list[AuditEntryAnswer]
    next_cursor: str | None


def _entry_view(node: NodeParts, entry: Entry, *, in_chain: bool = True) -> AuditEntryAnswer:
    definition = audit_views.audit_definition(node.raft.state, entry.number)
    return AuditEntryAnswer(
        number=entry.number if in_chain else None,
        at=time_field(entry.at_ms),
        at_ms=entry.at_ms,
        by=entry.by,
        action=entry.action,
        target=entry.target,
        before=Raw(entry.before),
        after=Raw(entry.after),
        digest=entry.digest.hex() if in_chain else None,
        definition=Raw(b"null" if definition is None else without_prefix(definition)),
    )


async def get_audit(node: NodeParts, query: AuditQuery) -> AuditAnswer:
    limit, cursor = query.limit, query.cursor
    requested_tenant = query.tenant
    if tenant := PRINCIPAL.get().tenant:
        if requested_tenant not in ("", tenant):
            raise ProblemError(
                "forbidden",
                f"this key belongs to the tenant {tenant} and cannot read the entries of other "
                "tenants in the audit trail",
            )
        tenant_entries, next_cursor = await tenant_page(node, tenant, limit, cursor)
        return AuditAnswer(
            [_entry_view(node, entry, in_chain=False) for entry in tenant_entries],
            next_cursor,
        )
    before = parse_cursor(cursor, b"i", int) if cursor else 0
    if requested_tenant:
        signers = "" if requested_tenant == NO_TENANT else requested_tenant
        found = await signed_page(node, signers, limit + 1, before)
    else:
        found = views.audit(node.raft.state).newest(before, limit + 1)
    shown = [_entry_view(node, entry) for entry in found[:limit]]
    more = len(found) > limit
    return AuditAnswer(shown, make_cursor(b"i%d" % found[limit - 1].number) if more else None)


# -- tenant audit filter ---------------------------------------------------------------------------
# Filters the audit log for a tenant: it sees changes made with its keys or to its resources.
#
# An entry has no tenant field, so the tenant is inferred from the entry's text, using the target
# words that each resource type declares. Entry numbers and digests are omitted, because they would
# reveal how active other tenants are.

# The words in a target that precede a tenant's resource name (RESOURCE_PATTERN) or a tenant name
# (TENANT_TARGET_WORDS).
RESOURCE_PATTERN = "|".join(
    words for resource_type in RESOURCE_TYPES for words in resource_type.of_tenants
)
TENANT_TARGET_WORDS = [words for resource_type in RESOURCE_TYPES for words in resource_type.tenants]
# The fields that hold names of a tenant's resources.
NAME_FIELDS = ("queue", "queues", "subject", "notify")
QUEUE = b'"queue":"'
MARK_BYTES = 16
SCAN_BATCH = 50  # The entries scanned between chances to yield to the event loop.


_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode


class TenantEntryMatcher:
    """Recognizes the audit entries of one tenant."""

    def __init__(self, tenant: str, keys: Keys) -> None:
        self._tenant, self._prefix, self._bytes = tenant, prefix_for_tenant(tenant), tenant.encode()
        # In entries that an earlier release stored, the signature lacks the tenant.
        self._keys = {f"{key.id})" for key in keys.rows() if key.tenant == tenant}
        self._resource_pattern = re.compile(f"^({RESOURCE_PATTERN}) {re.escape(self._prefix)}")
        self._tenant_targets = {f"{words} {tenant}" for words in TENANT_TARGET_WORDS}
        # A quotation mark inside a JSON string is escaped, so these patterns only match fields.
        self._key = f'"tenant":"{tenant}"'.encode()
        self._queue = QUEUE + self._prefix.encode()

    def matches(self, entry: Entry) -> bool:
        """Returns whether the entry belongs to the tenant. Cheap substring checks reject most
        entries first."""
        return (
            self._tenant in entry.by
            or self._tenant in entry.target
            or self._bytes in entry.after
            or self._bytes in entry.before
            or entry.by.rpartition(" (")[2] in self._keys
        ) and self._is_own(entry)

    def _is_own(self, entry: Entry) -> bool:
        change = entry.before + entry.after
        queues = change.count(self._queue)
        if change.count(QUEUE) > queues:  # The change involves another tenant's queue.
            return False
        return (
            self._is_by(entry.by)
            or self._resource_pattern.match(entry.target) is not None
            or entry.target in self._tenant_targets
            or queues > 0
            or self._key in change
        )

    def _is_by(self, signature: str) -> bool:
        key_id = signature.rpartition(" (")[2]
        return key_id.startswith(self._prefix) or key_id in self._keys

    def without_prefix(self, entry: Entry) -> Entry:
        """Returns the entry with the tenant's prefix removed from all names."""
        name, _, key_id = entry.by.rpartition(" (")
        return replace(
            entry,
            by=f"{name} ({key_id.removeprefix(self._prefix)}",
            target=self._resource_pattern.sub(r"\1 ", entry.target),
            before=self._without_prefix(entry.before),
            after=self._without_prefix(entry.after),
        )

    def _without_prefix(self, change: bytes) -> bytes:
        fields: Any = msgspec.json.decode(change)
        if not isinstance(fields, dict):
            return change
        for name in fields.keys() & NAME_FIELDS:
            value = fields[name]
            if isinstance(value, str):
                fields[name] = value.removeprefix(self._prefix)
            else:
                fields[name] = [each.removeprefix(self._prefix) for each in value]
        return msgspec.json.encode(fields)


def without_prefix(definition: bytes) -> bytes:
    """Removes the caller's tenant prefix from the id and queue of a definition and its follow-up
    jobs."""
    if not PRINCIPAL.get().prefix or definition == JSON_NULL:
        return definition
    fields = _fields_of(definition)
    for name in fields.keys() & {"id", "queue"}:
        fields[name] = Raw(msgspec.json.encode(without_tenant(msgspec.json.decode(fields[name]))))
    for name in fields.keys() & {"on_success", "on_failure"}:
        fields[name] = Raw(without_prefix(bytes(fields[name])))
    return msgspec.json.encode(fields)


def audit_entries(state: State) -> Iterator[Entry]:
    """Yields the audit log, newest first, and then the older entries that are kept per tenant."""
    yield from list(views.audit(state).rows())[::-1]
    yield from list(audit_views.audit_shares(state).rows())[::-1]


async def signed_page(node: NodeParts, tenant: str, limit: int, before: int) -> list[Entry]:
    """Returns up to `limit` entries made with a tenant's keys, with numbers below `before`. The
    tenant "" selects keys without a tenant, and `before=0` starts at the newest entry."""
    found, slicer = list[Entry](), TimeSlicer(node.clock)
    for position, entry in enumerate(audit_entries(node.raft.state)):
        if position % SCAN_BATCH == 0:
            await slicer.step()
        if len(found) >= limit:
            break
        if (not before or entry.number < before) and signature_tenant(entry.by) == tenant:
            found.append(entry)
    return found


async def tenant_page(
    node: NodeParts, tenant: str, limit: int, cursor: str
) -> tuple[list[Entry], str | None]:
    """Returns a page of the tenant's entries, newest first, and the cursor of the next page."""
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    matcher, activation = (
        TenantEntryMatcher(tenant, views.keys(state)),
        views.access_activation(state),
    )
    secret = activation.node_secret if activation is not None else b""

    def mark_of(entry: Entry) -> bytes:
        """Returns a cursor value that is the same on all nodes and hides the entry's number."""
        return blake2b(entry.digest, key=secret, digest_size=MARK_BYTES).digest()

    cursor_mark = parse_cursor(cursor, b"e", bytes) if cursor else b""
    found: list[Entry] = []
    for position, entry in enumerate(audit_entries(state)):
        if position % SCAN_BATCH == 0:
            await slicer.step()
        # Older entries belong to a deleted tenant with the same name.
        if len(found) > limit or entry.deleted_tenant == tenant:
            break
        if not matcher.matches(entry):
            continue
        if not cursor_mark:
            found.append(entry)
        elif mark_of(entry) == cursor_mark:
            cursor_mark = b""
    next_cursor = make_cursor(b"e" + mark_of(found[limit - 1])) if len(found) > limit else None
    return [matcher.without_prefix(entry) for entry in found[:limit]], next_cursor
