"""POST /v1/cluster/import with lost events, as `quorate cluster lost --resubmit` sends them."""

from pathlib import Path

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.node import Node
from cluster.recovery.lost_signals import list_signals
from cluster.recovery.report import list_losses
from cluster.recovery.stored_items import import_parts
from cluster.recovery.tail import Tail
from cluster.settings import Settings
from quorate import Client
from quorate.cli.cluster.lost_work import import_losses, unrecovered
from quorate.testing import free_port


async def test_a_lost_event_is_imported(tmp_path: Path) -> None:
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("http", "listen")}
    settings = Settings(data=tmp_path, **addresses)
    async with Node(settings) as node, Client(node.raft.own_url) as client:
        await client.submit("nobody")
        state = node.raft.state
        tail = Tail(snapshot.load(snapshot.dump(state)))
        tail.apply(c.Batch(state.epoch, state.now_ms, [PublishEvent("paid", b"7", 60_000)]))
        await node.proposer.propose(failover_command(state, 0))
        losses = list_losses(tail, [], state.now_ms) | list_signals(tail)
        incarnation = node.raft.consensus.members().incarnation
        await import_losses(client, losses, lambda: import_parts(tail, [], incarnation))
        (event,) = losses["events"]
        assert event["action"] == "exported"
        assert "paid" in state.tables.events.by_name
        assert "--export-events" not in " ".join(unrecovered(losses))
