"""Tests what `quorate cluster status` shows about the event loops of a cluster."""

import json
from argparse import Namespace
from contextlib import redirect_stdout
from io import StringIO

from quorate import Client
from quorate.cli.cluster.commands import run_status
from tests.quorate.observed_nodes import ObservedCluster, simulation


@simulation(nodes=3)
async def test_a_follower_also_shows_a_saturated_leader(cluster: ObservedCluster) -> None:
    raft = cluster.leader.raft
    cluster.leader.vitals.loop.busy.share = 0.97
    follower = next(url for _, url in raft.addresses() if url != raft.own_url)
    arguments = Namespace(json=True)
    async with Client(follower) as client:
        print_status = await run_status(client, arguments)
    with redirect_stdout(StringIO()) as output:
        print_status(arguments)
    status = json.loads(output.getvalue())
    assert (status["loop_busy_ratio"], status["leader_loop_busy_ratio"]) == (0, 0.97)
    assert status["warnings"][-1].startswith("on the leader, the event loop is saturated")
