"""The identity file of a data folder, and the derivation of the cluster's id and key.

The cluster id is derived from the initial members and the secret, so new nodes need not negotiate
it. Later changes of either do not affect it. A joining node learns it from an existing member.
"""

import functools
import hashlib

import msgspec

from cluster.consensus.public_types import ConsensusConfig, ConsensusStartError
from cluster.consensus.pysyncobj_patches import random_bytes

from .member_list import MemberList, initial_members

FORMAT = 2
FOLDER_ID_BYTES = 8


class FolderIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of `identity.json`.

    `folder_id` is random and distinguishes this folder from others with the same node id. `members`
    lists the cluster's initial members, and is empty on a node that joined later.

    `founded_with_secret` is set if those members began with empty folders and a secret, and not
    from a restore or a split. The cluster id shows this only until the secret changes.
    """

    format: int
    cluster_id: str
    node_id: str
    folder_id: str
    members: tuple[str, ...]
    founded_with_secret: bool = False

    def is_derived_from(self, secret: str | None) -> bool:
        """Return whether empty nodes with this secret would found a cluster with this id."""
        return self.cluster == cluster_id_of(derive_handshake_key(secret), self.members)

    @property
    def cluster(self) -> bytes:
        return bytes.fromhex(self.cluster_id)

    @property
    def first(self) -> MemberList:
        return initial_members(self.members)


def new_identity(cluster_id: bytes, node_id: str, members: tuple[str, ...]) -> FolderIdentity:
    return FolderIdentity(
        FORMAT, cluster_id.hex(), node_id, random_bytes(FOLDER_ID_BYTES).hex(), members
    )


def with_founding_recorded(identity: FolderIdentity, config: ConsensusConfig) -> FolderIdentity:
    """Set `founded_with_secret` if one of the node's secrets still shows it."""
    secrets = filter(None, (config.cluster_secret, config.accepted_secret))
    if any(map(identity.is_derived_from, secrets)):
        return msgspec.structs.replace(identity, founded_with_secret=True)
    return identity


def accepted_handshake_keys(config: ConsensusConfig) -> tuple[bytes, ...]:
    """Return the keys that the node accepts besides its own."""
    if config.accepted_secret is None:
        return ()
    return (derive_handshake_key(config.accepted_secret),)


@functools.lru_cache(maxsize=8)
def derive_handshake_key(secret: str | None) -> bytes:
    """Derive the 32-byte handshake key. This uses scrypt to slow down guessing, because
    unauthenticated peers can see values derived from the key."""
    if secret is None:
        return hashlib.sha256(b"quorate no secret").digest()
    return hashlib.scrypt(secret.encode(), salt=b"quorate", n=1 << 14, r=8, p=1, dklen=32)


def cluster_id_of(key: bytes, members: tuple[str, ...]) -> bytes:
    """Return 16 bytes that identify the cluster without revealing its key."""
    names = "\n".join(sorted(members)).encode()
    return hashlib.sha256(b"quorate cluster id\n" + key + names).digest()[:16]


def encode_identity(identity: FolderIdentity) -> bytes:
    return msgspec.json.encode(identity) + b"\n"


def decode_identity(data: bytes, path: str) -> FolderIdentity:
    """Parse an identity file. Raises ConsensusStartError if it is unreadable or of another
    format."""
    try:
        version = msgspec.json.decode(data, type=_Format).format
        if version != FORMAT:
            raise ConsensusStartError(
                f"the node's identity file {path} has format {version}, this release reads "
                f"{FORMAT}; use the release that wrote it"
            )
        identity = msgspec.json.decode(data, type=FolderIdentity)
        bytes.fromhex(identity.cluster_id)
    except (msgspec.DecodeError, ValueError) as error:
        raise ConsensusStartError(
            f"the node's identity file {path} is unreadable ({error}); restore it from a backup"
        ) from error
    return identity


class _Format(msgspec.Struct):
    format: int
