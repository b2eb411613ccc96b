"""Prepares a node that joins a running cluster."""

from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from tests.e2e.conftest import FLAGS


async def newcomer(cluster: LocalCluster) -> NodeChild:
    """Starts one more node, which waits to be added to the cluster."""
    place = loopback_places(1, ())[0]
    peers = [node.raft for node in cluster.nodes if node.is_running]
    number = len(cluster.nodes) + 1
    node = NodeChild(number, place, peers, cluster.folder, [*FLAGS, "--join"], {})
    cluster.nodes.append(node)
    await node.start()
    return node
