"""Stores the issuers for single sign-on, and turns their tokens into API keys.

An issuer's token is exchanged for a short-lived API key, so all rules for keys apply to sessions
too. A caller can also send the token itself with each request: see `bearer_tokens`.
"""

import hashlib
import secrets
from base64 import urlsafe_b64encode
from typing import Annotated, Any
from urllib.parse import urlencode

from msgspec import Meta, Struct

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import Encryption
from cluster.actors.proposals.audit_context import SIGNER
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.access import views as access_views
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.access.commands import AddKey, RevokeKey, SetSignOn
from cluster.machine.stored.access.rows import Grant, Key, SignOn
from cluster.machine.stored.tenants.commands import SetQuotas
from cluster.machine.stored.tenants.rows import Tenant
from cluster.machine.views import keys
from cluster.services.access.api_keys import new_key_view, require_access_control
from cluster.services.access.oidc_token_verification import (
    Issuers,
    require_grant,
    require_secure_url,
    sign_on_for,
    unverified_claims,
)
from cluster.services.access.principals import (
    PRINCIPAL,
    audit_name_of,
    new_key_id,
    new_secret,
    prefix_for_tenant,
)
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import SEES_PAYLOADS
from cluster.services.access.secrets_for_jobs import secret_value
from cluster.services.access.tenant_name_prefixes import reject_reserved_tenant
from cluster.services.access.tenant_work import reject_adoption
from cluster.services.base.errors import CredentialError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import to_ms
from quorate.wire import oidc_issuers as wire
from quorate.wire.api_keys import FurtherKey, LoginRequest
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX


class GrantModel(wire.Grant, frozen=True, forbid_unknown_fields=True):
    __doc__ = wire.Grant.__doc__


class SignOnRequest(wire.SignOn, frozen=True, kw_only=True, forbid_unknown_fields=True):
    __doc__ = wire.SignOn.__doc__

    grants: Annotated[tuple[GrantModel, ...], Meta(min_length=1, max_length=wire.GRANTS_MAX)]


class SignOnAnswer(SignOnRequest, frozen=True, kw_only=True):
    name: str


class SignOnsAnswer(Struct):
    items: list[SignOnAnswer]


class Attempt(Struct):
    """The state of a sign-on in progress, kept in a cookie while the user is at the issuer."""

    sign_on: str
    state: str
    verifier: str
    nonce: str
    back: str
    port: int | None = None


def _sign_on_view(row: SignOn) -> SignOnAnswer:
    grants = (
        GrantModel(claim=g.claim, value=g.value, role=g.role, tenant=g.tenant or None)
        for g in row.grants
    )
    return SignOnAnswer(
        issuer=row.issuer,
        client_id=row.client_id,
        grants=tuple(grants),
        client_secret=row.client_secret or None,
        scopes=row.scopes,
        session_seconds=row.session_ms / 1000,
        name=row.name,
    )


def _require_sign_on(node: NodeParts, name: str) -> SignOn:
    row = access_views.sign_ons(node.raft.state).find(name)
    if row is None:
        raise problem_from_rejection(Rejected.UNKNOWN_SIGN_ON)
    return row


def list_sign_ons(node: NodeParts) -> SignOnsAnswer:
    rows = sorted(access_views.sign_ons(node.raft.state).rows(), key=lambda row: row.name)
    return SignOnsAnswer([_sign_on_view(row) for row in rows])


async def put_sign_on(node: NodeParts, name: str, request: SignOnRequest) -> SignOnAnswer:
    for number, grant in enumerate(request.grants):
        reject_reserved_tenant(grant.tenant or "", f"/grants/{number}/tenant")
        await reject_adoption(node, grant.tenant or "")
    require_secure_url(request.issuer)
    row = SignOn(
        name=name,
        issuer=request.issuer,
        client_id=request.client_id,
        client_secret=request.client_secret or "",
        scopes=request.scopes,
        session_ms=to_ms(request.session_seconds),
        grants=tuple(Grant(g.claim, g.value, g.role, g.tenant or "") for g in request.grants),
    )
    await node.singletons.of(Issuers).metadata_of(row)
    if node.cells is None:  # With cells, an admin may still want to place the tenants.
        await _create_tenants(node, row)
    await propose(node, SetSignOn(row))
    return _sign_on_view(row)


async def _create_tenants(node: NodeParts, row: SignOn) -> None:
    """A bearer token stores no key, so it cannot create its tenant as a first key does."""
    for tenant in sorted({grant.tenant for grant in row.grants if grant.tenant}):
        if not tenants_views.is_tenant(node.raft.state, tenant):
            await propose(node, SetQuotas(Tenant(tenant)))


async def delete_sign_on(node: NodeParts, name: str) -> None:
    await propose(node, SetSignOn(SignOn(_require_sign_on(node, name).name)))


async def begin_attempt(
    node: NodeParts, name: str, return_url: str, port: int | None
) -> tuple[Attempt, str]:
    """Begins a browser's sign-on. Also returns the issuer's URL to which the browser must go."""
    row = _require_sign_on(node, name)
    metadata = await node.singletons.of(Issuers).metadata_of(row)
    attempt = Attempt(
        sign_on=row.name,
        state=secrets.token_urlsafe(32),
        verifier=secrets.token_urlsafe(32),
        nonce=secrets.token_urlsafe(32),
        back=return_url,
        port=port,
    )
    digest = hashlib.sha256(attempt.verifier.encode()).digest()
    parameters = {
        "response_type": "code",
        "client_id": row.client_id,
        "redirect_uri": attempt.back,
        "scope": row.scopes,
        "state": attempt.state,
        "nonce": attempt.nonce,
        "code_challenge": urlsafe_b64encode(digest).decode().rstrip("="),
        "code_challenge_method": "S256",
    }
    separator = "&" if "?" in metadata.authorization_endpoint else "?"
    return attempt, f"{metadata.authorization_endpoint}{separator}{urlencode(parameters)}"


async def complete_attempt(
    node: NodeParts, attempt: Attempt, code: str, encryption: Encryption
) -> FurtherKey:
    """Exchanges the issuer's authorization code for a token, and the token for a session key."""
    row = _require_sign_on(node, attempt.sign_on)
    secret = secret_value(node, encryption, row.client_secret)
    fields = {"code": code, "code_verifier": attempt.verifier, "redirect_uri": attempt.back}
    token = await node.singletons.of(Issuers).redeem(row, secret, fields)
    return await _create_session_key(node, row, token, attempt.nonce)


async def login(node: NodeParts, request: LoginRequest) -> FurtherKey:
    """Exchanges a token for a session key. The token's claims choose the issuer."""
    if unverified_claims(request.token) is None:
        raise validation_error(
            "/token",
            "this token is not a JWT, which has three parts separated by dots, with a "
            "base64url-encoded JSON object in the middle",
        )
    row = sign_on_for(node.raft.state, request.token)
    return await _create_session_key(node, row, request.token, None)


async def logout(node: NodeParts) -> None:
    key = keys(node.raft.state).find(PRINCIPAL.get().id)
    if key is not None and key.is_session:
        await propose(node, RevokeKey(key.id))


async def _create_session_key(
    node: NodeParts, row: SignOn, token: str, nonce: str | None
) -> FurtherKey:
    """Verifies the token and creates a session key for its owner. Raises ProblemError."""
    require_access_control(node)
    now_ms = node.clock.now_ms()
    claims = await node.singletons.of(Issuers).claims(row, token, now_ms // 1000)
    if nonce is not None and claims.get("nonce") != nonce:
        raise CredentialError("this token was issued for another sign-on attempt: sign on again")
    name = _session_name(claims)
    grant = require_grant(row, claims, name)
    await reject_adoption(node, grant.tenant)
    secret = new_secret(key_id := new_key_id())
    key = Key(
        id=key_id,
        digest=secret.digest,
        role=grant.role,
        name=name,
        queues=(prefix_for_tenant(grant.tenant) + "*",) if grant.tenant else (),
        sees_payloads=SEES_PAYLOADS[grant.role],
        expires_ms=now_ms + row.session_ms,
        made_by=f"sign-on {row.name}",
        tenant=grant.tenant,
        is_session=True,
    )
    SIGNER.set(audit_name_of(key))
    await propose(node, AddKey(key, node.settings.sign_on_keys_max))
    return new_key_view(node, key_id, secret)


def _session_name(claims: dict[str, Any]) -> str:
    """Picks a readable name for the session key from the token's claims."""
    for claim in ("email", "preferred_username", "sub"):
        text = str(claims.get(claim) or "").strip()
        if text and text.isprintable():
            return text[:LABEL_CHARACTERS_MAX].strip()
    return "somebody"
