"""Says whether this node is ready, and collects its warnings."""

from cluster.actors.health.checks import CHECKS, LEADER_CONTACT
from cluster.actors.maintenance.missing_leader_logging import describe_connected_voters
from cluster.actors.node_parts import NodeParts
from cluster.consensus.members.member_health import LAG
from cluster.consensus.network.certificate_files import expiry_warnings
from cluster.consensus.network.tls import TlsContexts
from cluster.consensus.read_only_views import awaited_founders, second_cluster_reason
from cluster.machine import views
from cluster.machine.feature_level_support import OLDEST_SERVED_LEVEL, STOPPED_UPGRADE
from cluster.machine.reducers.alerts.channels import channels
from cluster.services.access.principals import PRINCIPAL, UNAUTHENTICATED
from cluster.services.base.errors import ProblemError
from cluster.services.nodes.founding_warnings import unexplained_founding_warnings
from cluster.utils.node_warning import NodeWarning
from quorate.wire.health import HealthAnswer


def _channel_warnings(node: NodeParts) -> list[NodeWarning]:
    """A cluster without notification channels does not load their code."""
    if not len(channels(node.raft.state)):
        return []
    from cluster.services.alerts.channels import channel_warnings

    return channel_warnings(node)


def _store_warnings(node: NodeParts) -> list[NodeWarning]:
    now_ms = node.clock.monotonic_ms()
    return [
        NodeWarning(f"stores.{text}", text)
        for text, expires_ms in node.store_warnings.items()
        if now_ms < expires_ms
    ]


def visible_failures(node: NodeParts) -> dict[str, dict[str, str]]:
    """Returns the failing health checks by node. A tenant gets none, because they name files."""
    return {} if PRINCIPAL.get().tenant else node.health.failing_by_node()


def node_warnings(node: NodeParts) -> list[str]:
    """Returns this node's warnings and the other members' failing checks, one sentence each."""
    of_others = [
        f"node {member}: {reason}"
        for member, failing in visible_failures(node).items()
        if member != node.raft.node_id
        for reason in failing.values()
    ]
    return [*warnings_by_id(node).values(), *of_others]


def warnings_by_id(node: NodeParts) -> dict[str, str]:
    """Includes the failing health checks. A source's own text replaces that of a check."""
    optional_sources = (node.cells, node.region_watch, node.backup_scheduler)
    failing = visible_failures(node).get(node.raft.node_id, {})
    warnings = [
        *(NodeWarning(CHECKS[name].warning, reason) for name, reason in failing.items()),
        *(NodeWarning(f"health.{name}", text) for name, text in node.health.errors.items()),
        *unexplained_founding_warnings(node.raft),
        *_certificate_warnings(node),
        *node.clocks.divergence_check.warnings(),
        *node.clocks.warnings(),
        *node.vitals.warnings(node.storage.memory_holders()),
        *node.storage.warnings(),
        *node.vitals.loop.busy.warnings(),
        *node.proposer.overload.warnings(),
        *node.step_capacity.warnings(),
        *node.fetcher.warnings(),
        *node.history.warnings(),
        *_channel_warnings(node),
        *_store_warnings(node),
        *(each for source in optional_sources if source is not None for each in source.warnings()),
    ]
    return dict(warnings)


def _certificate_warnings(node: NodeParts) -> list[NodeWarning]:
    warnings = expiry_warnings(TlsContexts.used_by, node.raft.health.tls_days_left)
    if (certificate := node.api_certificate) is not None:
        warnings += expiry_warnings(certificate.used_by, certificate.days_left())
    return warnings


# The readiness checks of a node. Each failed check gives a reason.


def readiness(
    node: NodeParts, *, is_for_proxy: bool, is_verbose: bool, raises: bool
) -> HealthAnswer:
    """Says whether this node is ready. With `raises`, an unready node raises ProblemError."""
    failures = failing_checks(node, is_for_proxy=is_for_proxy)
    if failures and raises:
        raise ProblemError("not_ready", failures)
    status = "not_ready" if failures else "ok"
    # Every node has the same steps, so a lack of room is no reason to send clients elsewhere.
    public_warnings = [each.text for each in node.step_capacity.warnings()]
    if not is_verbose:
        return HealthAnswer("ok", warnings=public_warnings or None)
    checks = {name: not reason for name, reason in readiness_checks(node).items()}
    # Warnings name other nodes, addresses and folders.
    if PRINCIPAL.get() == UNAUTHENTICATED:
        return HealthAnswer(status, checks, public_warnings)
    warnings = warnings_by_id(node)
    return HealthAnswer(status, checks, [*warnings.values()], [*warnings] or None)


def readiness_checks(node: NodeParts) -> dict[str, str]:
    """Maps each check's name to the reason why it fails, or to "" if it passes."""
    checks = {
        "leader_known": _leader_known(node),
        "epoch_open": _epoch_open(node),
        "caught_up": _caught_up(node),
        "disk_takes_writes": _disk_takes_writes(node),
        "not_draining": "this node is stopping" if node.draining else "",
    }
    if node.settings.access_key_file is not None or node.settings.is_reachable:
        checks["first_key_known"] = _first_key_known(node)
    if node.raft.has_diverged:
        checks["not_diverged"] = (
            "the state of this node differs from that of a majority: rebuild this node "
            "(see `quorate manual docs/run/runbooks.md#nodes-that-differ`)"
        )
    if node.cells is not None and node.cells.is_replaced:
        checks["not_replaced"] = "another cluster has replaced this cell"
    if reason := second_cluster_reason(node.raft.consensus):
        # Do not reveal the members' addresses to a caller without a key.
        is_public = PRINCIPAL.get() == UNAUTHENTICATED
        checks["one_cluster"] = "a peer serves another cluster" if is_public else reason
    return checks


def failing_checks(node: NodeParts, *, is_for_proxy: bool = False) -> str:
    """Returns the failed checks in one line, or "" if the node is ready."""
    checks = readiness_checks(node)
    if is_for_proxy:
        # A busy follower is nearly always a few entries behind, and forwards requests all the same.
        if LAG not in node.health.failing:
            del checks["caught_up"]
        # If all nodes failed in an election, the proxy could not tell them from a cut-off node.
        if (checks["leader_known"] or checks["epoch_open"]) and _expects_leader(node):
            del checks["leader_known"], checks["epoch_open"]
    return "; ".join(f"{name}: {reason}" for name, reason in checks.items() if reason)


def _expects_leader(node: NodeParts) -> bool:
    """Returns whether this node hears a majority of the voters, and has had a leader lately."""
    raft = node.raft
    heard = {raft.node_id} | {
        peer.id
        for peer in raft.consensus.peers()
        if peer.connected and (peer.last_contact_ms or 0) < node.settings.election_max_ms
    }
    voters = raft.voters()
    is_majority = 2 * len(heard.intersection(voters)) > len(voters)
    return is_majority and LEADER_CONTACT not in node.health.failing


def _leader_known(node: NodeParts) -> str:
    if node.raft.leader_id is not None:
        return ""
    message = "no leader is known here"
    if PRINCIPAL.get() != UNAUTHENTICATED:
        return f"{message}, {describe_connected_voters(node.raft)}"
    # Do not reveal the members' addresses to a caller without a key.
    if awaited_founders(node.raft.consensus):
        return f"{message}, and a new cluster needs every peer: start those that the log names"
    return message


def _old_state_reason(node: NodeParts) -> str:
    reason = f"the state is at feature level {node.raft.feature_level}"
    if not (members := node.raft.epoch_opener.older_members()):
        return f"{reason}, and waits for a leader to raise it to {OLDEST_SERVED_LEVEL}"
    # Do not reveal the members' addresses to a caller without a key.
    where = "a member" if PRINCIPAL.get() == UNAUTHENTICATED else ", ".join(members)
    return f"{reason}, because an earlier release still runs on {where}: {STOPPED_UPGRADE}"


def _epoch_open(node: NodeParts) -> str:
    """Returns why this node is elected but does not lead yet, or an empty string. A node that was
    elected leads only once its first entry is committed and applied."""
    raft = node.raft
    if raft.is_new and raft.leader_id not in (None, raft.node_id):
        return "this node waits for the first log entry of the cluster"
    if raft.has_old_state:
        return _old_state_reason(node)
    if raft.leader_id != raft.node_id or raft.is_leader or raft.has_diverged:
        return ""
    if node.region_watch is not None and raft.lacks_lease:
        return "this node was elected, and waits for the standby to renew the lease"
    if node.clocks.clock_status in ("unconfirmed", "refused"):
        return (
            "this node was elected, and waits for a majority to confirm its clock before it leads"
        )
    return "this node was elected, and waits for a majority to store its first log entry"


def _caught_up(node: NodeParts) -> str:
    raft = node.raft
    if raft.caught_up or raft.leader_id is None:  # `leader_known` reports a missing leader.
        return ""
    progress = f"{raft.applied_index} of {raft.commit_index} committed entries are applied"
    # An interrupted snapshot transfer may linger forever, so it alone does not fail the check.
    return progress + ", a snapshot is arriving" * raft.health.snapshot_is_arriving


def _first_key_known(node: NodeParts) -> str:
    """Returns a reason if this node requires API keys, and the cluster has none yet. A follower
    with `access_key_file` always passes: its leader may not have the setting yet, and a rolling
    restart must be able to reach that leader.
    """
    if views.access_activation(node.raft.state) is not None:
        return ""
    if node.settings.access_key_file is None:
        return (
            "other machines can reach this node, and it has received no API keys: if the cluster "
            "has none, set access_key_file on all nodes"
        )
    is_leader = node.raft.is_leader
    return "the key in access_key_file is not stored in the cluster yet" if is_leader else ""


def _disk_takes_writes(node: NodeParts) -> str:
    """Fails if the disk is full or stalled. Other disk errors end the process."""
    health = node.raft.health
    if health.disk_is_full:
        return "the disk is full: no entries are taken until it has space"
    return health.describe_stall()
