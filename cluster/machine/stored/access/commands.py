"""The commands for API keys, secrets and single sign-on."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.stored.access.rows import (
    ADDRESS_CHARACTERS_MAX,
    BOX_BYTES_MAX,
    KEYS_MAX,
    SESSIONS_MAX,
    Digest,
    Key,
    KeyId,
    SecretName,
    SignOn,
    TaskNames,
)


class OpenAccess(Struct, array_like=True, frozen=True, gc=False, tag=65):
    """Enable access control and store the first key. This can be done only once."""

    key: Key
    node_secret: bytes
    grace_until_ms: Ms = 0


class AddKey(Struct, array_like=True, frozen=True, gc=False, tag=66):
    """Store a key. With `is_once`, the key's id is recorded for good, and a key that the cluster
    has or has had is left as it is."""

    key: Key
    sessions_max: Annotated[int, Meta(ge=1, le=KEYS_MAX)] = SESSIONS_MAX
    is_once: bool = False


class RotateKey(Struct, array_like=True, frozen=True, gc=False, tag=67):
    """Give a key a new secret. The previous secret stays valid until `old_until_ms`."""

    id: KeyId
    digest: Digest
    old_until_ms: Ms


class RevokeKey(Struct, array_like=True, frozen=True, gc=False, tag=68):
    id: KeyId


class EndGrace(Struct, array_like=True, frozen=True, gc=False, tag=69):
    """End the grace period, so that every request needs a key from now on."""


class SetSecret(Struct, array_like=True, frozen=True, gc=False, tag=73):
    """Store a secret, or delete it if `box` is empty."""

    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)] = b""


class BindSecret(Struct, array_like=True, frozen=True, gc=False, tag=200):
    """Set the tasks that may use a secret; None allows every task. With `box` the value is stored
    in the same step, so a new secret is never readable by other tasks."""

    name: SecretName
    tasks: TaskNames | None = None
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)] = b""


class KeyUse(Struct, array_like=True, frozen=True, gc=False):
    """A request that presented the key `id`."""

    id: Annotated[str, Meta(min_length=1, max_length=40)]
    at_ms: Ms
    address: Annotated[str, Meta(max_length=ADDRESS_CHARACTERS_MAX)]


class StoreKeyUses(Struct, array_like=True, frozen=True, gc=False, tag=471):
    """Store the last uses of keys. Unknown keys and older uses are ignored."""

    uses: tuple[KeyUse, ...]


class SetSignOn(Struct, array_like=True, frozen=True, gc=False, tag=74):
    """Store a sign-on configuration, or delete it if its `issuer` is empty."""

    sign_on: SignOn
