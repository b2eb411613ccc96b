"""Finds the problems of the cluster's nodes."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.actors.services_for_api import Services
from cluster.api.nodes.health import warnings_by_id
from cluster.api.problems.finding import Finding, Findings
from cluster.consensus.public_types import PeerStatus

SILENT_MS = 10_000  # A frozen node keeps its connections open.


def is_missing(services: Services, peer: PeerStatus) -> bool:
    is_silent = services.raft.is_leader and (peer.last_contact_ms or 0) > SILENT_MS
    return is_silent or not peer.connected


def node_problems(services: Services) -> Findings:
    raft = services.raft
    if raft.leader_id is None:
        yield Finding("no_leader", (), "")
    elif not raft.is_leader:
        yield Finding("list_incomplete", (), "")
    for peer in raft.consensus.peers():
        if is_missing(services, peer):
            yield Finding("node_missing", (peer.id,), peer.id)
        elif peer.disk_full:
            yield Finding("disk_full", (peer.id,), peer.id)
    if raft.health.disk_is_full:
        yield Finding("disk_full", (raft.node_id,), raft.node_id)


def all_warnings(services: Services, of_followers: Mapping[str, dict[str, str]]) -> Findings:
    """A warning that several nodes have is listed once."""
    node_id = services.raft.node_id
    busy = services.vitals.loop.busy
    own = warnings_by_id(services)
    if services.raft.is_leader and busy.is_saturated():
        own = {key: text for key, text in own.items() if text not in busy.warnings()}
        yield Finding("leader_saturated", (), node_id, {"share": f"{busy.share:.0%}"})
    by_text = {}
    for node, warnings in {**of_followers, node_id: own}.items():
        for key, text in warnings.items():
            by_text[text] = Finding("node_warning", (key, node), node, {"detail": text})
    yield from by_text.values()
