"""A node's warnings about peers in other clusters, without those that a split of a cell explains.

A split founds a second cluster on purpose, and its nodes keep the settings `join` and `peers` with
which they copied the old cell. Consensus cannot tell that from a mistake, but the state can.
"""

from cluster.consensus.members.founding_guard import IGNORED_JOIN, STRANGER
from cluster.consensus.read_only_views import founding_warnings
from cluster.machine.reducers.cells.directory import own_cell
from cluster.machine.reducers.splits.views import splits
from cluster.raft_state import RaftState
from cluster.utils.node_warning import NodeWarning


def unexplained_founding_warnings(raft: RaftState) -> list[NodeWarning]:
    warnings = founding_warnings(raft.consensus)
    return [each for each in warnings if not _is_explained_by_split(raft, each.id)]


def _is_explained_by_split(raft: RaftState, warning_id: str) -> bool:
    table = splits(raft.state)
    handovers = table.handed_over()
    is_split_off = any(split.cell == own_cell(raft.state) for split in handovers)
    if warning_id == IGNORED_JOIN:
        return is_split_off
    if not warning_id.startswith(STRANGER):
        return False
    peer = warning_id.removeprefix(STRANGER)
    if peer in raft.consensus.members().ids and peer not in table.guests:
        return False  # This cluster counts on that peer.
    return is_split_off or any(peer in split.members for split in handovers)
