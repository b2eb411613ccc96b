"""Finds the problems of the cluster's nodes."""

from collections.abc import Mapping

from cluster.actors.health.checks import CHECKS, DIGEST
from cluster.actors.node_parts import NodeParts
from cluster.consensus.members.member_health import DISK_ROOM
from cluster.consensus.public_types import PeerStatus
from cluster.services.nodes.health import warnings_by_id
from cluster.services.problems.finding import Finding, Findings
from cluster.vitals.busy_share import SATURATED

NODE_KINDS = {"node_missing", *(check.problem for check in CHECKS.values())}
SILENT_MS = 10_000  # A frozen node keeps its connections open.
FULL_JOURNAL_FIX = "Free some space on that disk, or enlarge it. The node then continues by itself."


def is_missing(node: NodeParts, peer: PeerStatus) -> bool:
    is_silent = node.raft.is_leader and (peer.last_contact_ms or 0) > SILENT_MS
    return is_silent or not peer.connected


def node_problems(node: NodeParts) -> Findings:
    raft = node.raft
    if raft.leader_id is None:
        yield Finding("no_leader", (), "")
    elif not raft.is_leader:
        yield Finding("list_incomplete", (), "")
    for peer in raft.consensus.peers():
        if is_missing(node, peer):
            yield Finding("node_missing", (peer.id,), peer.id)
    for member, failing in node.health.failing_by_node().items():
        for name, reason in failing.items():
            if name in CHECKS:  # A check of a later release appears among that member's warnings.
                yield Finding(CHECKS[name].problem, (member,), member, {"detail": reason})
    for member in _nodes_with_full_journal(node):  # This replaces the finding of the check.
        text = f"the disk of node {member} is full"
        yield Finding("disk_full", (member,), member, text=text, fix=lambda: FULL_JOURNAL_FIX)


def _nodes_with_full_journal(node: NodeParts) -> list[str]:
    raft = node.raft
    peers = raft.consensus.peers()
    full = [peer.id for peer in peers if peer.disk_full and not is_missing(node, peer)]
    return [*full, raft.node_id] if raft.health.disk_is_full else full


def all_warnings(node: NodeParts, of_followers: Mapping[str, dict[str, str]]) -> Findings:
    """A warning that several nodes have is listed once."""
    node_id = node.raft.node_id
    own = warnings_by_id(node)
    if node.raft.is_leader and SATURATED in own:
        del own[SATURATED]
        share = node.vitals.loop.busy.share
        yield Finding("leader_saturated", (), node_id, {"share": f"{share:.0%}"})
    failing = node.health.failing_by_node()
    by_text = {}
    for member, warnings in {**of_followers, node_id: own}.items():
        explained = _explained_warnings(failing, member)
        if member in _nodes_with_full_journal(node):
            explained.discard(CHECKS[DISK_ROOM].warning)  # It adds what holds the space.
        for key, text in warnings.items():
            if key not in explained:
                by_text[text] = Finding("node_warning", (key, member), member, {"detail": text})
    yield from by_text.values()


def _explained_warnings(failing: Mapping[str, Mapping[str, str]], node: str) -> set[str]:
    """Returns the ids of a node's warnings that a critical entry replaces."""
    names = CHECKS.keys() & failing.get(node, ())
    if any(DIGEST in each for each in failing.values()):
        names.add(DIGEST)  # The healthy nodes see the difference too.
    return {CHECKS[name].warning for name in names}
