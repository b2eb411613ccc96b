"""Accepts a token of a trusted issuer in place of an API key.

Each node verifies a token by itself, with the issuer's cached signing keys. The token then stands
for a `Key` that is never stored, so the rules for keys apply to it. A token is verified again when
its sign-on or the issuer's signing keys have changed.
"""

import hashlib
import json
from typing import Any, NamedTuple

from cluster.machine.reducers.access import views as access_views
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.access.rows import Key, SignOn
from cluster.services.access.oidc_token_verification import (
    Issuers,
    require_grant,
    sign_on_for,
    verified_claims,
)
from cluster.services.access.role_permissions import SEES_PAYLOADS
from cluster.services.base.errors import CredentialError, ProblemError
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
lazy from cluster.actors.node_parts import Singletons
lazy from cluster.machine.state import State

CACHED_TOKENS_MAX = 2_000
ID_DIGITS = 16
LATEST_EXPIRY_S = 253_402_300_799  # The end of the year 9999.


class _Verified(NamedTuple):
    """A token's key, and what it was verified with."""

    key: Key
    sign_on: SignOn
    signing_keys: object


class _VerifiedTokens(dict[str, _Verified]):
    """One node's cache, by token."""


class BearerTokens:
    """Turns tokens into keys. All instances on a node share their caches."""

    def __init__(self, singletons: Singletons) -> None:
        self._issuers = singletons.of(Issuers)
        self._verified = singletons.of(_VerifiedTokens)

    def find(self, state: State, token: str, now_ms: int) -> Key | None:
        """Returns the token's key without waiting for its issuer. Returns None if the token is not
        valid, or if this node lacks the signing key."""
        known = self._verified.get(token)
        if known is not None and self._is_current(state, known):
            return known.key if now_ms < known.key.expires_ms else None
        try:
            sign_on = sign_on_for(state, token)
            if (signing_keys := self._issuers.cached_keys(sign_on.issuer)) is None:
                return None
            claims = verified_claims(sign_on, signing_keys, token, now_ms // 1000)
            key = _key_for(state, sign_on, claims, now_ms)
        except ProblemError:
            return None
        if len(self._verified) >= CACHED_TOKENS_MAX:
            self._verified.clear()
        self._verified[token] = _Verified(key, sign_on, signing_keys)
        return key

    async def verify(self, state: State, token: str, now_ms: int) -> Key:
        """Like `find`, but fetches missing signing keys, and raises ProblemError with the reason
        for a refusal."""
        sign_on = sign_on_for(state, token)
        claims = await self._issuers.claims(sign_on, token, now_ms // 1000)
        return _key_for(state, sign_on, claims, now_ms)

    def _is_current(self, state: State, known: _Verified) -> bool:
        sign_on = known.sign_on
        return (
            access_views.sign_ons(state).find(sign_on.name) is sign_on
            and self._issuers.cached_keys(sign_on.issuer) is known.signing_keys
        )


def _key_for(state: State, sign_on: SignOn, claims: dict[str, Any], now_ms: int) -> Key:
    """All tokens of one issuer and subject get the same id and name. Raises ProblemError."""
    expires_ms = int(min(claims["exp"], LATEST_EXPIRY_S) * 1000)
    if now_ms >= expires_ms:
        raise CredentialError(f"this token has expired: get a new one from {sign_on.issuer}")
    subject = str(claims["sub"])
    name = f"{subject if subject.isprintable() else ascii(subject)} at {sign_on.issuer}"
    name = name[:LABEL_CHARACTERS_MAX].strip()
    grant = require_grant(sign_on, claims, name)
    if grant.tenant and not tenants_views.is_tenant(state, grant.tenant):
        raise ProblemError(
            "forbidden",
            f"this token is for the tenant {grant.tenant}, which does not exist yet: an admin can "
            f"create it with `quorate access quotas {grant.tenant} --jobs none`",
        )
    identity = hashlib.sha256(json.dumps([sign_on.issuer, subject]).encode()).hexdigest()
    return Key(
        id=f"token-{identity[:ID_DIGITS]}",
        digest=b"",
        role=grant.role,
        name=name,
        queues=(f"{grant.tenant}.*",) if grant.tenant else (),
        sees_payloads=SEES_PAYLOADS[grant.role],
        expires_ms=expires_ms,
        tenant=grant.tenant,
    )
