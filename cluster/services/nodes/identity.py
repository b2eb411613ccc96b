"""This cluster's identity and generation, as callers see them."""

import hashlib
from functools import lru_cache

from cluster.consensus.members.regions_and_generations import generation_of
from cluster.machine.reducers.cells import directory
from cluster.raft_state import RaftState
from quorate.wire.cluster_identity import ClusterIdentity


@lru_cache(maxsize=256)
def public_name(*secrets: object) -> str:
    return hashlib.sha256(repr(("quorate identity", *secrets)).encode()).hexdigest()[:16]


def own_id(raft: RaftState) -> str:
    """Return the public id of this incarnation, or "" before its first leader. It is a hash,
    because the names of tenants' stored files are derived from the incarnation id."""
    incarnation = raft.consensus.members().incarnation
    return incarnation and public_name(incarnation)


def own_generation(raft: RaftState) -> int:
    return generation_of(raft.state.epoch)


def identity_view(raft: RaftState) -> ClusterIdentity | None:
    state, cell = raft.state, directory.identity(raft.state)
    if not (cluster_id := own_id(raft)):
        return None
    has_past = state.first_id_after_restore or state.awaits_incarnation or (cell and cell.number)
    return ClusterIdentity(cluster_id, "" if cell is None else cell.name, not has_past)
