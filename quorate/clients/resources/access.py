"""/v1/access and /v1/keys: whether the cluster asks for keys, and the keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from ...wire.keys import (
    AccessView,
    InitRequest,
    KeyRequest,
    KeyView,
    LoginRequest,
    NewKey,
    Role,
    RotateRequest,
)
from ...wire.sign_on import Grant, SignOn, SignOnView
from ...wire.tenants import EncryptionAnswer, EncryptionRequest, Quotas, TenantView
from ..connection.paths import path_of
from ..durations import Duration, to_seconds
from ..pages import items_of
from ..transport import Transport
from ..views import Page
from .base import Deletable, Listed, Readable, Resource

__all__ = [
    "Access",
    "AccessView",
    "AuditEntry",
    "Grant",
    "KeyView",
    "NewKey",
    "Quotas",
    "Role",
    "SignOn",
    "SignOnView",
    "TenantView",
]


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """Who changed what. `before` and `after` are JSON text, as the digest covers them. A key of a
    tenant sees neither `number` nor `digest`, which belong to the trail of the whole cluster."""

    number: int | None = None
    at_ms: int
    by: str
    action: str
    target: str
    before: msgspec.Raw = msgspec.Raw(b"null")
    after: msgspec.Raw = msgspec.Raw(b"null")
    digest: str | None = None

    @property
    def at(self) -> datetime:
        return datetime.fromtimestamp(self.at_ms / 1000, UTC)


class _Keys(Listed[KeyView], Deletable[KeyView]):
    path, view = "keys", KeyView


class _SignOns(Listed[SignOnView], Deletable[SignOnView]):
    path, view = "sign-on", SignOnView


class _Tenants(Listed[TenantView], Readable[TenantView], Deletable[TenantView]):
    path, view = "tenants", TenantView


class Access(Resource[AccessView]):
    """Who may do what. All but `init` and `status` needs a key of role admin."""

    path, view = "access", AccessView

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self._keys = _Keys(transport)
        self._sign_ons = _SignOns(transport)
        self._tenants = _Tenants(transport)

    async def status(self) -> AccessView:
        """Whether keys are asked for, and what this client's is good for."""
        return await self._ask(AccessView, "GET", "/v1/access")

    async def init(self, *, name: str | None = None, grace: Duration | None = None) -> NewKey:
        """Switches access control on, once; the answer has the first key, of role admin.

        `grace`: for how long requests without a key may still submit and run jobs. By default an
        hour if workers are registered, else not at all."""
        grace_seconds = None if grace is None else to_seconds(grace)
        asked = InitRequest(grace_seconds=grace_seconds)
        if name is not None:
            asked.name = name
        return await self._make("/v1/access/init", asked)

    async def close(self) -> AccessView:
        """Ends the grace: from now on nothing is done without a key."""
        return await self._ask(AccessView, "POST", "/v1/access/close", {})

    async def keys(self) -> Sequence[KeyView]:
        """All keys, oldest first."""
        return await self._keys.list()

    async def create(
        self,
        name: str,
        role: Role,
        *,
        tenant: str | None = None,
        queues: Sequence[str] = (),
        payloads: bool | None = None,
        expires: Duration | None = None,
    ) -> NewKey:
        """A key for somebody; `queues`: for these only. `payloads`: whether it sees payloads,
        outputs and logs; by default as its role does. `tenant`: its names are its own, and it knows
        nothing of others."""
        expires_seconds = None if expires is None else to_seconds(expires)
        asked = KeyRequest(role, name, tenant, [*queues], payloads, expires_seconds)
        return await self._make("/v1/keys", asked)

    async def rotate(self, key_id: str, *, overlap: Duration = 86_400) -> NewKey:
        """Another secret for the same key; the one before stays good for `overlap`."""
        path = path_of("keys", key_id, "rotate")
        return await self._make(path, RotateRequest(to_seconds(overlap)))

    async def revoke(self, key_id: str) -> None:
        """Nothing is changed with this key any more once this has returned."""
        await self._keys.delete(key_id)

    async def login(self, token: str) -> NewKey:
        """A key that soon ends, for a token (JWT) of an issuer that the cluster knows."""
        return await self._make("/v1/access/login", LoginRequest(token))

    async def sign_ons(self) -> Sequence[SignOnView]:
        """Where people and programs may sign on."""
        return await self._sign_ons.list()

    async def set_sign_on(self, name: str, sign_on: SignOn) -> SignOnView:
        """Lets people and programs sign on with an issuer."""
        return await self._sign_ons._put(name, sign_on)

    async def delete_sign_on(self, name: str) -> None:
        """Nobody signs on there any more; keys that were given stay until they end."""
        await self._sign_ons.delete(name)

    async def tenants(self) -> Sequence[TenantView]:
        """Those that have keys or quotas."""
        return await self._tenants.list()

    async def tenant(self, name: str) -> TenantView:
        """Its quotas, and what it uses of them."""
        return await self._tenants.get(name)

    async def set_quotas(self, tenant: str, quotas: Quotas) -> TenantView:
        """What the tenant may have from now on; what is there already stays."""
        body = msgspec.structs.asdict(quotas)
        if quotas.weight is None:
            del body["weight"]  # nodes of earlier releases do not know it
        return await self._tenants._put(tenant, body)

    async def encrypt(self, tenant: str, *, enabled: bool = True) -> list[str]:
        """Encrypts what the tenant's jobs are given, return and write from now on. Nodes need a key
        for it in `encryption_key_file`; asking again goes over to a newer one. Returns the queues
        that `default` might be thought to have, and that stay plain."""
        path = path_of("tenants", tenant, "encryption")
        return (
            await self._ask(EncryptionAnswer, "PUT", path, EncryptionRequest(enabled))
        ).left_plain

    async def delete_tenant(self, tenant: str) -> None:
        """Deletes its keys, quotas, secrets and dead letters, and what its payloads can be read
        with. Its finished jobs leave the histories in the next minutes."""
        await self._tenants.delete(tenant)

    async def audit(
        self, *, page_size: int = 500, tenant: str | None = None
    ) -> AsyncIterator[AuditEntry]:
        """Who changed what, newest first; for a key of a tenant, in that. With `tenant`, what its
        people changed, `default`: people of none."""
        pages, asked = Page[AuditEntry], _given({"tenant": tenant})
        async for entry in items_of(self._transport, "/v1/audit", pages, limit=page_size, **asked):
            yield entry

    async def _make(self, path: str, body: object) -> NewKey:
        return await self._ask(NewKey, "POST", path, body, replayable=False)


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}
