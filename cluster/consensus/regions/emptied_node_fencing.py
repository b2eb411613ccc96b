"""Stops a node that was started with an empty folder at an address of a former primary region.

Without `--join`, such nodes form a new cluster, which clients and workers still have in their lists
of addresses. The new primary therefore keeps dialling the nodes that its failover left out, and
says so in its `Hello`. The node that is dialled decides whether it has to stop.

An empty node with a region waits for that call before its first election, so that it accepts no job
if the primary can reach it.

Only a leader stops a node that has data. A single node that is left over from an abandoned cluster
therefore cannot stop the cluster that was started in its place.
"""

import asyncio

from msgspec.structs import replace

from cluster.consensus.log.data_folder_lock_and_checks import REPLACED_FILE, DataFolder
from cluster.consensus.members.data_folder_identity import FolderIdentity
from cluster.consensus.members.incarnation import UNNAMED_INCARNATION
from cluster.consensus.network.mesh import CONNECT_TIMEOUT_S, REDIAL_MAX_S
from cluster.consensus.network.message_format import Hello
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.raft_protocol import RaftCore
from cluster.consensus.regions.switchover_decisions import REGION

# An attempt that has just missed this node, the pause after it, and a handshake between regions.
FIRST_ELECTION_AFTER_S = CONNECT_TIMEOUT_S + REDIAL_MAX_S + 1.0
MESSAGE = (
    "this node is fenced: it was started as a new cluster, but its address belongs to the cluster "
    "of {peer}, which has failed over to another region. Move {folder} away, start the node with "
    "--join and --peers {peer}, and run `quorate cluster add {node} --learner`. To keep this node "
    "as a separate cluster, or to finish jobs that it has accepted, run `quorate cluster remove "
    "{node}` in the other cluster, and delete the file `{file}` in this node's data folder"
)


class EmptiedNodeFencing:
    """Both sides of the check: the member that dials, and the node that is dialled."""

    def __init__(self, core: RaftCore, identity: FolderIdentity, folder: DataFolder) -> None:
        self._core = core
        self._identity = identity
        self._folder = folder
        is_empty = not (core.member_tracker.current.log_incarnation or core.config.join)
        if is_empty and core.config.meta.get(REGION):
            core.election.campaigns_from = now() + FIRST_ELECTION_AFTER_S

    def complete_hello(self, hello: Hello, peer: str) -> Hello:
        """Return the `Hello` with which this node dials `peer`."""
        layout = self._core.regions.layout
        return replace(
            hello,
            leads_generation=layout.generation if self._core.engine.is_leader else 0,
            is_left_out=peer in layout.possible_rivals,
        )

    def stop_if_replaced(self, hello: Hello) -> bool:
        """Stop this node for good if the sender's cluster owns its address. Return whether so."""
        if not self._is_replaced_by(hello):
            return False
        config = self._core.config
        if not self._core.halted:
            reason = MESSAGE.format(
                peer=hello.node_id, node=config.node_id, folder=config.data_dir, file=REPLACED_FILE
            )
            self._folder.mark_replaced(reason)
            # A failure ends the process, so let the refusal reach the sender first.
            asyncio.get_running_loop().call_soon(self._core.fail, reason)
        return True

    def _is_replaced_by(self, hello: Hello) -> bool:
        members = self._core.member_tracker.current
        if members.log_incarnation in (hello.incarnation, UNNAMED_INCARNATION):
            return False  # `old_generation_fencing` handles the cluster's own data folders.
        if hello.cluster_id != self._identity.cluster and not (
            hello.is_left_out and self._began_empty_with_secret()
        ):
            return False
        if members.incarnation:
            return hello.leads_generation > members.generation
        return hello.is_left_out and not self._core.config.join

    def _began_empty_with_secret(self) -> bool:
        """Return whether this cluster comes from neither a restore nor a split. Without a secret or
        a certificate, nothing shows that a cluster with another id has the same operator."""
        config, identity = self._core.config, self._identity
        if config.cluster_secret is None and config.tls is None:
            return False
        return identity.founded_with_secret or identity.is_derived_from(config.cluster_secret)
