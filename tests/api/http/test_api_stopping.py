"""Tests that a stopping node still answers its requests, if necessary by forwarding them."""

import asyncio
from pathlib import Path

from acceptor_rig import RawClient, Served, post
from api_fakes import ScriptedNode, until

from cluster.api.server import ApiServers
from cluster.consensus import ProposalOutcome
from quorate.testing import free_port


async def test_submissions_go_to_the_next_leader_when_a_node_stops(
    tmp_path: Path, served: Served
) -> None:
    (tmp_path / "stopping").mkdir()
    port = free_port()
    node = ScriptedNode(tmp_path / "stopping", http=f"127.0.0.1:{port}")
    serving = ApiServers(node.parts, on_fatal=print)
    await serving.start()
    idle, busy = [RawClient(*await asyncio.open_connection("127.0.0.1", port)) for _ in range(2)]
    node.log.held = True
    busy.send(post())
    await until(lambda: node.log.pending)
    stopping = asyncio.create_task(serving.stop())
    await idle.ended()
    for _ in range(100):  # let the shutdown proceed until it blocks
        await asyncio.sleep(0)
    node.follow("next", f"http://127.0.0.1:{served.acceptor.port}")
    node.log.fate = ProposalOutcome.REFUSED
    node.log.release()
    assert (await busy.answer())[0] == 201
    await busy.ended()
    await stopping
    await node.close()
    assert len(served.node.raft.state.tables.jobs) == 1
