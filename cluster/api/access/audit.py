"""/v1/audit: the audit log, which records who changed what, and when."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Raw, Struct

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import WHO
from cluster.api.access.role_permissions import OPERATE_TENANT
from cluster.api.access.tenant_audit_filter import own_page, signed_page, without_prefix
from cluster.api.endpoint_framework import Call, Routes
from cluster.api.errors import ProblemError
from cluster.api.job_rendering import time_field
from cluster.api.jobs.lookup_and_listing import cursor_of, place_in
from cluster.api.shared_query_types import PageQuery
from cluster.machine import views
from cluster.machine.access import views as access_views
from cluster.machine.audit.trail import Entry
from quorate.wire.base import JsonValue, Time

routes = Routes("access")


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


def _shown(services: Services, entry: Entry, *, in_chain: bool = True) -> AuditEntryAnswer:
    definition = access_views.audit_definition(services.raft.state, entry.number)
    return AuditEntryAnswer(
        entry.number if in_chain else None,
        time_field(entry.at_ms),
        entry.at_ms,
        entry.by,
        entry.action,
        entry.target,
        Raw(entry.before),
        Raw(entry.after),
        entry.digest.hex() if in_chain else None,
        Raw(b"null" if definition is None else without_prefix(definition)),
    )


@routes.add("GET", "/v1/audit", "Show who changed what, newest first", need=OPERATE_TENANT)
async def get_audit(call: Call[None, AuditQuery]) -> AuditAnswer:
    """The log holds the newest 10,000 changes since access control was enabled. A tenant's key sees
    only the changes made with that tenant's keys or to that tenant's resources."""
    limit, cursor = call.query.limit, call.query.cursor
    asked = call.query.tenant
    if tenant := WHO.get().tenant:
        if asked not in ("", tenant):
            raise ProblemError(
                "forbidden",
                f"this key belongs to the tenant {tenant} and cannot read the entries of other "
                "tenants in the audit trail",
            )
        own, next_cursor = await own_page(call.services, tenant, limit, cursor)
        return AuditAnswer(
            [_shown(call.services, entry, in_chain=False) for entry in own], next_cursor
        )
    before = place_in(cursor, b"i", int) if cursor else 0
    if asked:
        signers = "" if asked == NO_TENANT else asked
        found = await signed_page(call.services, signers, limit + 1, before)
    else:
        found = views.audit(call.services.raft.state).newest(before, limit + 1)
    shown = [_shown(call.services, entry) for entry in found[:limit]]
    more = len(found) > limit
    return AuditAnswer(shown, cursor_of(b"i%d" % found[limit - 1].number) if more else None)
