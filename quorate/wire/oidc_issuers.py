"""Types for single sign-on: OpenID Connect issuers whose tokens can be exchanged for API keys."""

from typing import Annotated

from msgspec import Meta, Struct

from .api_keys import Role, TenantName

GRANTS_MAX = 1_000
SESSION_SECONDS = 43_200.0

Text = Annotated[str, Meta(max_length=500)]
Given = Annotated[str, Meta(min_length=1, max_length=500)]


class Grant(Struct, frozen=True, kw_only=True):
    """Grants `role` to tokens whose `claim`, such as `groups`, contains `value`. A trailing `*` in
    `value` is a wildcard."""

    claim: Given
    value: Given
    role: Role
    tenant: TenantName | None = None


class SignOn(Struct, frozen=True, kw_only=True):
    """A single sign-on provider. `client_id` must match the token's `aud`. `client_secret` names
    the stored secret that holds the client secret, if any. The first matching grant applies, and a
    token without one is refused."""

    issuer: Annotated[Given, Meta(extra_json_schema={"pattern": "^https?://[^/]"})]
    client_id: Given
    grants: Annotated[tuple[Grant, ...], Meta(min_length=1, max_length=GRANTS_MAX)]
    client_secret: Text | None = None
    scopes: Text = "openid email profile"
    session_seconds: Annotated[float, Meta(ge=60, le=30 * 86_400)] = SESSION_SECONDS


class SignOnView(SignOn, frozen=True, kw_only=True):
    name: str
