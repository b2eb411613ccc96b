"""This cluster's identity, and the check that a request has reached the cluster it is meant for.

The check comes before authentication, because a cluster that was started empty may have no keys.
It only refuses requests: nothing is learned from a header, which anybody can send.
"""

import msgspec
from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.http.errors import HeaderProblemError
from cluster.api.http.minimal_http import INDEX_HEADER
from cluster.consensus.members.regions_and_generations import NO_LAYOUT
from cluster.consensus.read_only_views import second_cluster_reason
from cluster.machine import views
from cluster.machine.reducers.cells import directory
from cluster.machine.state import State
from cluster.raft_state import RaftState
from cluster.services.base.errors import ProblemError
from cluster.services.nodes.identity import own_generation, own_id, public_name
from quorate.wire import decoders
from quorate.wire.cluster_identity import COMPARE_HEADER, EXPECTED_CLUSTER_HEADER


class ExpectedCluster(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the sender knows of its target. An empty field matches any cluster, and `generation` is
    the lowest that matches. `cell` is a `cell_tag`."""

    id: str = ""
    generation: int = 0
    cell: str = ""

    def header(self) -> dict[str, str]:
        return {EXPECTED_CLUSTER_HEADER: msgspec.json.encode(self).decode()}


def cell_tag(state: State, number: int) -> str:
    """Identify the cell with this number among all groups of cells. A restore keeps the tag."""
    activation = views.access_activation(state)
    return "" if activation is None else public_name(activation.node_secret, number)


def require_expected_cluster(request: web.Request, node: NodeParts) -> None:
    """Raise ProblemError if the request is meant for another cluster, or may be."""
    raft, expected = node.raft, request.headers.get(EXPECTED_CLUSTER_HEADER)
    if expected is not None:
        if not _matches(raft, expected):
            raise HeaderProblemError(
                "not_ready",
                "This request was forwarded to a node that does not belong to the expected cluster "
                "or cell. That node may have been restarted with another data folder. Nothing was "
                "applied. See `quorate cluster status` and `quorate cells list`.",
                headers={INDEX_HEADER: "0"},  # Keeps this cluster's leader out of the response.
            )
    elif COMPARE_HEADER in request.headers and _may_be_second_cluster(node):
        is_status = request.method == "GET" and request.path.startswith("/v1/cluster")
        if not is_status:
            raise HeaderProblemError(
                "not_ready",
                "The client has not confirmed that all its addresses lead to this cluster, which "
                "may have no leader. Nothing was applied. See `quorate cluster status`.",
                headers={COMPARE_HEADER: "1"},
            )


def _may_be_second_cluster(node: NodeParts) -> bool:
    """Only such a cluster asks for the comparison, so that other clients start without a delay."""
    consensus = node.raft.consensus
    if second_cluster_reason(consensus):
        return True
    if not node.settings.region:
        return False
    # Emptied nodes of a former primary have a region, and know no other.
    layout = consensus.members().layout or NO_LAYOUT
    return len(layout.names) < 2 and not layout.generation


def _matches(raft: RaftState, header: str) -> bool:
    try:
        expected = decoders.decode(header.encode(errors="replace"), type=ExpectedCluster)
    except msgspec.DecodeError, RecursionError:
        raise ProblemError(
            "bad_request", f"Leave out {EXPECTED_CLUSTER_HEADER}: only nodes set this header."
        ) from None
    cell = directory.identity(raft.state)
    return (
        expected.id in ("", own_id(raft))
        and expected.generation <= own_generation(raft)
        and expected.cell in ("", cell_tag(raft.state, 0 if cell is None else cell.number))
    )
