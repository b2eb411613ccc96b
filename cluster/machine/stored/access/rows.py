"""The stored values of API keys, secrets and single sign-on."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Ms
from quorate.wire.api_keys import Role
from quorate.wire.oidc_issuers import GRANTS_MAX
from quorate.wire.parsing.stored_secret_references import BOUND_TASKS_MAX

KEYS_MAX, KEYS_SHARE = 10_000, 100
SESSIONS_MAX = 20  # per person or program; a further session ends the oldest

KeyId = Annotated[str, Meta(min_length=1, max_length=40)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]

BOX_BYTES_MAX = 17 << 10  # of an encrypted secret

# `red.stripe` is the secret `stripe` of the tenant `red`.
SecretName = Annotated[
    str,
    Meta(
        pattern=r"^([a-z0-9][a-z0-9_-]{0,39}\.)?[A-Za-z0-9_-]{1,100}$",
        description=(
            "Up to 100 letters, digits, - and _. The name of a tenant's secret starts with "
            "the tenant's name and a dot."
        ),
    ),
]

TaskNames = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=250)], ...], Meta(max_length=BOUND_TASKS_MAX)
]

SignOnName = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9][a-z0-9_-]{0,39}$",
        description="Up to 40 lowercase letters, digits, - and _.",
    ),
]
Text = Annotated[str, Meta(max_length=500)]

ADDRESS_CHARACTERS_MAX = 64  # of the address from which a key was last used


class Key(Struct, array_like=True, frozen=True, gc=False):
    """An API key. `digest` is the SHA-256 of its secret.

    After a rotation, the previous secret is valid until `old_until_ms`. Empty `queues` allows all
    queues. An empty `tenant` is the default tenant, whose keys see the whole cluster.
    """

    id: KeyId
    digest: Digest
    role: Role
    name: str = ""
    queues: tuple[str, ...] = ()
    sees_payloads: bool = False
    expires_ms: Ms = 0
    created_ms: Ms = 0
    made_by: str = ""  # the id of the key that created this one
    old_digest: bytes = b""
    old_until_ms: Ms = 0
    tenant: Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,39})?$")] = ""
    is_session: bool = False  # issued in exchange for a single sign-on token
    may_answer: bool = False  # It may answer questions, whatever its role.

    @property
    def is_lasting_admin(self) -> bool:
        return self.role == "admin" and not (self.expires_ms or self.tenant)


class Opening(Struct, array_like=True, frozen=True, gc=False):
    """The record that access control has been enabled since `since_ms`.

    Up to level 17, workers without a key could take jobs until `grace_until_ms`. Nodes authenticate
    each other with `node_secret`. `added_once` has the ids of the keys that `AddKey.is_once` must
    not add again.
    """

    since_ms: Ms
    grace_until_ms: Ms
    node_secret: bytes
    added_once: tuple[str, ...] = ()


class Secret(Struct, array_like=True, frozen=True, gc=False):
    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)]
    changed_ms: Ms = 0


class Binding(Struct, array_like=True, frozen=True, gc=False):
    """Restricts the secret of this name to jobs of these tasks."""

    name: SecretName
    tasks: TaskNames = ()


class Grant(Struct, array_like=True, frozen=True, gc=False):
    """Grants a role to tokens whose `claim` contains `value`. A trailing `*` is a wildcard."""

    claim: Text
    value: Text
    role: Role
    tenant: Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,39})?$")] = ""


class SignOn(Struct, array_like=True, frozen=True, gc=False):
    """A trusted token issuer. `client_secret` names a secret. The first matching grant applies."""

    name: SignOnName
    issuer: Text = ""
    client_id: Text = ""
    client_secret: Text = ""
    scopes: Text = ""
    session_ms: Ms = 0
    grants: Annotated[tuple[Grant, ...], Meta(max_length=GRANTS_MAX)] = ()


class LastUse(Struct, array_like=True, frozen=True, gc=False):
    id: str
    at_ms: Ms
    address: str
    stored_ms: Ms


class RevokedKey(Struct, array_like=True, frozen=True, gc=False):
    """What remains of a revoked key. `digests` are those of its secret and its previous secret."""

    id: str
    digests: tuple[bytes, ...]
    name: str
    tenant: str
    revoked_ms: Ms
