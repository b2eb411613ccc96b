"""Verifies tokens from OpenID Connect issuers and maps their claims to roles.

An issuer's signing keys are refreshed after an hour, and stay in use while that fails. An unknown
key id triggers a refresh too, but at most once in AGAIN_SECONDS. While a node receives tokens,
those with a known key id never wait for their issuer.
"""

import asyncio
import json
import logging
from base64 import b64encode, urlsafe_b64decode
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from contextvars import Context
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.parse import quote_plus, urlencode, urlsplit

import msgspec

from cluster.machine.reducers.access import views
from cluster.machine.stored.access.rows import Grant, SignOn
from cluster.services.base.errors import CredentialError, ProblemError
from quorate.system.outgoing import Answer, NotAllowed, NotAnswered, Outgoing
from quorate.wire import decoders
lazy from cluster.machine.state import State

log = logging.getLogger("quorate.access")

ALGORITHMS = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"]
REQUEST_TIMEOUT_SECONDS = 10.0
FRESH_SECONDS = 3_600.0
AGAIN_SECONDS = 10.0
BACKOFF_SECONDS = 5.0  # After a failed request, the issuer is not asked for this long.
REFRESH_RETRY_SECONDS = 60.0
LEEWAY_SECONDS = 60
ISSUERS_MAX = 1_000  # It includes the issuers that were removed or mistyped.
HEADER_BYTES_MAX = 16_384  # Some token headers carry a whole certificate chain.
SECRET_IN_FORM, SECRET_IN_HEADER = "client_secret_post", "client_secret_basic"


class IssuerMetadata(msgspec.Struct):
    """An issuer's discovery metadata, with the defaults of RFC 8414."""

    issuer: str
    jwks_uri: str
    authorization_endpoint: str = ""
    token_endpoint: str = ""
    token_endpoint_auth_methods_supported: list[str] | None = None

    @property
    def takes_secret_in_form(self) -> bool:
        return SECRET_IN_FORM in (self.token_endpoint_auth_methods_supported or (SECRET_IN_HEADER,))


class _Tokens(msgspec.Struct):
    id_token: str


class _CachedIssuer(msgspec.Struct):
    metadata: IssuerMetadata
    keys: Any  # a KeySet
    since_s: float
    refresh_at_s: float = 0.0  # The earliest time of the next refresh in the background.


class _Failure(NamedTuple):
    problem: ProblemError
    until_s: float


class _UnknownSigningKeyError(CredentialError):
    """The token names a key that is not in the key set."""


class Issuers:
    """One node's client for issuers, with a cache of their metadata and signing keys."""

    def __init__(self) -> None:
        self._outgoing = Outgoing()
        self._cache: dict[str, _CachedIssuer] = {}
        self._discovery_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._failures: dict[str, _Failure] = {}
        self._refreshes: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        for refresh in self._refreshes:
            refresh.cancel()
        await asyncio.gather(*self._refreshes, return_exceptions=True)
        await self._outgoing.close()

    async def metadata_of(self, sign_on: SignOn) -> IssuerMetadata:
        """Returns the issuer's discovery metadata. Raises ProblemError."""
        return (await self._discover(sign_on.issuer, FRESH_SECONDS)).metadata

    def cached_keys(self, issuer: str) -> Any:
        """Returns the issuer's cached key set, or None. Refreshes an old one in the background. A
        key set that nobody has used for long is not returned until the issuer has been asked."""
        cached = self._cache.get(issuer)
        if cached is None:
            return None
        now_s = asyncio.get_running_loop().time()
        failure = self._failures.get(issuer)
        if now_s - max(cached.since_s, failure.until_s if failure else 0) >= 2 * FRESH_SECONDS:
            return None
        if now_s - cached.since_s >= FRESH_SECONDS and now_s >= cached.refresh_at_s:
            cached.refresh_at_s = now_s + REFRESH_RETRY_SECONDS
            refresh = asyncio.create_task(self._refresh(issuer), context=Context())
            self._refreshes.add(refresh)
            refresh.add_done_callback(self._refreshes.discard)
        return cached.keys

    async def _refresh(self, issuer: str) -> None:
        try:
            await self._discover(issuer, FRESH_SECONDS)
        except ProblemError as problem:
            log.warning("tokens are verified with the cached signing keys: %s", problem.detail)

    async def claims(self, sign_on: SignOn, token: str, now_s: int) -> dict[str, Any]:
        """Verifies that the token is valid for this cluster and returns its claims. Raises
        ProblemError."""
        if sign_on.issuer in self._cache and self.cached_keys(sign_on.issuer) is None:
            await self._refresh(sign_on.issuer)
        if (keys := self.cached_keys(sign_on.issuer)) is not None:
            with suppress(_UnknownSigningKeyError):  # The issuer may have rotated its keys.
                return verified_claims(sign_on, keys, token, now_s)
        cached = await self._discover(sign_on.issuer, AGAIN_SECONDS)
        return verified_claims(sign_on, cached.keys, token, now_s)

    async def redeem(self, sign_on: SignOn, secret: str, fields: Mapping[str, str]) -> str:
        """Exchanges a browser's authorization code for an ID token. Raises ProblemError."""
        metadata = await self.metadata_of(sign_on)
        form = {"grant_type": "authorization_code", "client_id": sign_on.client_id, **fields}
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        if secret and metadata.takes_secret_in_form:
            form["client_secret"] = secret
        elif secret:  # RFC 6749, 2.3.1: both are encoded as in a form before they are joined
            pair = f"{quote_plus(sign_on.client_id)}:{quote_plus(secret)}"
            headers["Authorization"] = f"Basic {b64encode(pair.encode()).decode()}"
        response = await self._request(
            "POST", metadata.token_endpoint, urlencode(form).encode(), headers
        )
        if response.status != 200:
            raise CredentialError(
                f"{sign_on.issuer} gave no token (status {response.status}): sign on again. "
                "If that fails too, check that the client id and secret match the "
                "issuer's settings"
            )
        tokens: _Tokens = _decode_response(response, _Tokens, sign_on.issuer)
        return tokens.id_token

    async def _discover(self, issuer: str, max_age_s: float) -> _CachedIssuer:
        """Returns the issuer's cached metadata and keys. Fetches them if they are older than
        `max_age_s`."""
        loop = asyncio.get_running_loop()
        async with self._discovery_locks[issuer]:
            cached = self._cache.get(issuer)
            if cached is not None and loop.time() - cached.since_s < max_age_s:
                return cached
            failure = self._failures.get(issuer)
            if failure is not None and loop.time() < failure.until_s:
                raise failure.problem.detached()
            if len(self._discovery_locks) > ISSUERS_MAX:
                self._cache.clear()
                self._failures.clear()
                self._discovery_locks.clear()
            try:
                fetched = await self._fetch(issuer)
            except ProblemError as problem:
                self._failures[issuer] = _Failure(problem.detached(), loop.time() + BACKOFF_SECONDS)
                raise
            self._cache[issuer] = fetched
            return fetched

    async def _fetch(self, issuer: str) -> _CachedIssuer:
        url = issuer.rstrip("/") + "/.well-known/openid-configuration"
        metadata = _decode_response(await self._request("GET", url), IssuerMetadata, issuer)
        if metadata.issuer != issuer:
            raise issuer_unavailable_error(
                issuer,
                f"the sign-on provider reports its issuer as {metadata.issuer:.200}, which "
                "differs from the configured URL: use that URL as the issuer",
            )
        for endpoint_url in filter(None, (metadata.jwks_uri, metadata.token_endpoint)):
            require_secure_url(endpoint_url)
        response = await self._request("GET", metadata.jwks_uri)
        keys = _key_set(issuer, _decode_response(response, dict[str, Any], issuer))
        return _CachedIssuer(metadata, keys, asyncio.get_running_loop().time())

    async def _request(
        self,
        method: str,
        url: str,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        try:
            return await self._outgoing.send(
                method, url, data=data, headers=headers, seconds=REQUEST_TIMEOUT_SECONDS
            )
        except (NotAllowed, NotAnswered) as error:
            raise issuer_unavailable_error(urlsplit(url).netloc, str(error)) from None


def unverified_claims(token: str) -> dict[str, Any] | None:
    """Returns a token's claims without verifying them, or None if it is not a JWT."""
    try:
        part = token.split(".")[1]
        claims = json.loads(urlsafe_b64decode(part + "=" * (-len(part) % 4)))
    except IndexError, ValueError, RecursionError:
        return None
    return claims if isinstance(claims, dict) else None


def sign_on_for(state: State, token: str) -> SignOn:
    """Returns the sign-on with the issuer and the audience that the token claims. Raises
    ProblemError."""
    if (claims := unverified_claims(token)) is None:
        raise CredentialError("this is neither an API key nor a JWT: check that it is complete")
    audience = claims.get("aud")
    audiences = audience if isinstance(audience, list) else [audience]
    for row in views.sign_ons(state).rows():
        if row.issuer == claims.get("iss") and row.client_id in audiences:
            return row
    raise CredentialError(
        f"this cluster knows no issuer {claims.get('iss')!r:.200} for {audience!r:.200}: "
        "an admin can add it with `quorate access sign-on`"
    )


def verified_claims(sign_on: SignOn, keys: Any, token: str, now_s: int) -> dict[str, Any]:
    """Verifies the token with this key set, and returns its claims. Raises ProblemError."""
    jwt, errors = _library()
    try:
        claims: dict[str, Any] = jwt.decode(token, keys, registry=_registry()).claims
        jwt.JWTClaimsRegistry(
            now=now_s,
            leeway=LEEWAY_SECONDS,
            iss={"essential": True, "value": sign_on.issuer},
            aud={"essential": True, "value": sign_on.client_id},
            exp={"essential": True},
            sub={"essential": True},
        ).validate(claims)
    except (errors.JoseError, ValueError, TypeError, RecursionError) as error:
        is_unknown_key = isinstance(error, errors.InvalidKeyIdError)
        kind = _UnknownSigningKeyError if is_unknown_key else CredentialError
        raise kind(f"this token is not valid for this cluster: {str(error)!a:.300}") from None
    return claims


def require_grant(sign_on: SignOn, claims: Mapping[str, Any], name: str) -> Grant:
    """Returns the first grant that matches the claims of the user `name`. Raises ProblemError."""
    for grant in sign_on.grants:
        if grant.claim == "email" and not _is_verified(claims):
            continue
        claim_value = claims.get(grant.claim)
        values = claim_value if isinstance(claim_value, list) else [claim_value]
        if any(_claim_matches(grant.value, value) for value in values):
            return grant
    raise ProblemError(
        "forbidden",
        f"{name} has signed on with {sign_on.name}, but has no role in this cluster: an admin can "
        "grant one with `quorate access sign-on`",
    )


def _is_verified(claims: Mapping[str, Any]) -> bool:
    """Returns whether the email address is verified. Some issuers send this claim as a string, and
    some omit it because all their addresses are verified."""
    claim = claims.get("email_verified")
    return claim is None or str(claim).lower() == "true"


def _claim_matches(pattern: str, value: Any) -> bool:
    if isinstance(value, bool):
        value = str(value).lower()
    if value is None or isinstance(value, dict | list):
        return False
    text = str(value)
    return text.startswith(pattern[:-1]) if pattern.endswith("*") else text == pattern


def require_secure_url(url: str) -> None:
    """Raises ProblemError unless the URL uses https or a loopback address."""
    try:
        parts = urlsplit(url)
    except ValueError:  # such as a bracket that is not closed
        parts = urlsplit("")
    host = parts.hostname or ""
    try:
        is_loopback = host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        is_loopback = False
    if not host or not (parts.scheme == "https" or (is_loopback and parts.scheme == "http")):
        raise ProblemError(
            "validation",
            f"{url:.200} is not an https URL, and an issuer must use https",
            pointer="/issuer",
        )


def issuer_unavailable_error(issuer: str, why: str) -> ProblemError:
    return ProblemError(
        "issuer_unavailable", f"the request to the issuer {issuer:.200} failed: {why:.500}"
    )


def _decode_response(response: Answer, kind: Any, issuer: str) -> Any:
    try:
        if response.status == 200:
            return decoders.decode(response.body, type=kind)
        why = f"it answered {response.status}"
    except msgspec.MsgspecError as error:
        why = f"its response is invalid: {error}"
    raise issuer_unavailable_error(issuer, why)


def _key_set(issuer: str, document: Mapping[str, Any]) -> Any:
    """Builds a key set from the issuer's keys, and skips keys of unsupported types."""
    _, errors = _library()
    from joserfc.jwk import JWKRegistry, KeySet

    keys, why = [], "it lists no keys"
    listed = document.get("keys")
    for key in listed if isinstance(listed, list) else ():
        try:
            keys.append(JWKRegistry.import_key(key))
        except (errors.JoseError, AttributeError, KeyError, TypeError, ValueError) as error:
            why = str(error)
    if not keys:
        raise issuer_unavailable_error(issuer, f"the issuer's signing keys cannot be read: {why}")
    return KeySet(keys)


def _registry() -> Any:
    """Returns the settings for reading tokens. As RFC 7515 requires, unknown header fields are
    ignored unless the issuer marks them as critical."""
    from joserfc.jws import JWSRegistry

    registry = JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    registry.max_header_length = HEADER_BYTES_MAX
    return registry


def _library() -> tuple[Any, Any]:
    try:
        from joserfc import errors, jwt
    except ImportError:
        raise ProblemError(
            "import_unavailable",
            "this node lacks the package joserfc: install quorate-scheduler[oidc] on every node",
        ) from None
    return jwt, errors
