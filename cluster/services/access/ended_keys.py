"""Recognises the secret of a revoked or expired API key among the credentials that were refused.

A key is recognised for 30 days after its end, unless the cluster holds too many revoked keys or the
cell was added later. An expired key from single sign-on is reported only with the role `worker`,
and only for an hour. The notice and its metric end 15 minutes after the last request.
"""

import hmac

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.access.tables import RevokedKeys
from cluster.services.access.principals import KEY_PREFIX, hash_secret, key_id_of


def note_if_ended(node: NodeParts, credential: str, address: str) -> None:
    """Notes the refusal, unless the credential is no more than a guess."""
    key_id = key_id_of(credential)
    head, _, secret = credential.partition("@")[0].rpartition("_")
    if head == f"{KEY_PREFIX}{key_id}" and secret.isascii():
        digest = hash_secret(secret)
        if any(hmac.compare_digest(digest, each) for each in _ended_digests(node, key_id)):
            node.key_sightings.note_refusal(key_id, address)


def _ended_digests(node: NodeParts, key_id: str) -> tuple[bytes, ...]:
    tables = node.raft.state.tables
    now_ms = node.clock.now_ms()
    key = tables.keys.find(key_id)
    if key is None:
        revoked = tables[RevokedKeys].find(key_id, now_ms)
        return () if revoked is None else revoked.digests
    if key.is_session and key.role != "worker":  # A person just signs on again.
        return ()
    if 0 < key.expires_ms <= now_ms:
        return key.digest, key.old_digest
    return (key.old_digest,) if key.old_until_ms <= now_ms else ()
