"""What a node tells of its place in the cluster, and of the other members."""

from __future__ import annotations

from typing import Any

from cluster.consensus_settings import api_url
from cluster.raft_state import RaftState


def status_of(raft: RaftState) -> dict[str, Any]:
    consensus = raft.consensus
    own = {
        "id": raft.node_id,
        "http": raft.own_url,
        "role": consensus.role.name.lower(),
        "connected": True,
        "match_index": consensus.applied_index,
        "last_contact_ms": 0,
        "standing": consensus.status().get("standing", "voter"),
    }
    others = [
        {
            "id": peer.id,
            "http": api_url(peer.meta) or None,
            "role": "leader" if peer.id == raft.leader_id else "follower",
            "connected": peer.connected,
            "match_index": peer.match_index if raft.is_leader else None,
            "last_contact_ms": peer.last_contact_ms,
            "standing": peer.standing,
        }
        for peer in consensus.peers()
    ]
    return {
        **consensus.status(),
        "node_id": raft.node_id,
        "role": own["role"],
        "term": consensus.term,
        "epoch": raft.state.epoch,
        "leader_id": raft.leader_id,
        "leader_http": raft.leader_http,
        "is_leader_ready": raft.is_leader,
        "applied_index": raft.applied_index,
        "commit_index": consensus.commit_index,
        "digest": f"{raft.state.digest:08x}",
        "members": [own, *others],
    }
