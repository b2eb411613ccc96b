"""Real nodes join a cluster and leave it."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from consensus_helpers import Cluster, TestNode, free_addresses, running, until

from cluster.consensus import ConsensusConfig, MembershipError, Role

# Real nodes -------------------------------------------------------------------------------------


def newcomer(cluster: Cluster, name: str, **settings: object) -> TestNode:
    address = free_addresses(1)[0]
    some = cluster.nodes[0].config
    config = ConsensusConfig(
        node_id=address,
        listen=address,
        peers=tuple(node.id for node in cluster.nodes),
        data_dir=cluster.folder / name,
        cluster_secret=some.cluster_secret,
        meta={"http": name},
        join=True,
        **settings,  # type: ignore[arg-type]
    )
    node = TestNode(config)
    cluster.nodes.append(node)
    return node


async def is_voter(cluster: Cluster, node: TestNode) -> None:
    await until(lambda: all(node.id in n.consensus.members().voters for n in cluster.nodes))


async def test_a_node_joins_catches_up_and_votes(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        await cluster.commit(*(b"%d" % n for n in range(50)))
        node = newcomer(cluster, "new")
        await node.consensus.start()
        leader = await cluster.leader()
        assert node.consensus.role is Role.FOLLOWER
        await leader.consensus.add_member(node.id, 5000)
        await is_voter(cluster, node)
        assert len(await cluster.all_equal()) == 50
        # Now it is a member like any other, and the leader may go.
        await leader.consensus.stop()
        await cluster.commit(b"after")
        await node.consensus.stop()
        node = await cluster.restart(cluster.nodes.index(node), join=False)
        await is_voter(cluster, node)


async def test_a_node_joins_by_snapshot_and_keeps_the_members(tmp_path: Path) -> None:
    small = {"trailing_entries": 5, "segment_bytes": 2000}
    async with running(tmp_path, 3, **small) as cluster:
        await cluster.commit(*(b"entry %d" % n for n in range(200)))
        leader = await cluster.leader()
        for node in cluster.nodes:
            await node.consensus.snapshot_now()
        node = newcomer(cluster, "new", **small)
        await node.consensus.start()
        await leader.consensus.add_member(node.id, 5000)
        await is_voter(cluster, node)
        await cluster.commit(b"more")
        await until(lambda: len(node.machine.entries) == 201)
        assert node.machine.restored == 1
        await node.consensus.snapshot_now()
        await node.consensus.stop()
        node = await cluster.restart(cluster.nodes.index(node))
        assert len(node.consensus.members().voters) == 4


async def test_members_leave_one_by_one_and_the_leader_too(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        await cluster.commit(b"one")
        leader = await cluster.leader()
        await until(lambda: all(m.folder for m in leader.consensus.members().members))
        gone = cluster.followers(leader)[0]
        await leader.consensus.remove_member(gone.id, 5000)
        await until(lambda: gone.fatal)
        assert "was removed" in gone.fatal.pop()
        await gone.consensus.stop()
        cluster.nodes.remove(gone)
        with pytest.raises(MembershipError) as caught:
            await leader.consensus.remove_member(leader.id, 5000)
        assert caught.value.code == "is_leader"
        await leader.consensus.transfer_leadership(None, 5000)
        heir = await cluster.leader(but=leader)
        await heir.consensus.remove_member(leader.id, 5000)
        await until(lambda: leader.fatal)
        leader.fatal.clear()
        await leader.consensus.stop()
        cluster.nodes.remove(leader)
        await cluster.commit(b"alone")
        assert heir.machine.entries == [b"one", b"alone"]
        assert heir.consensus.members().voters == (heir.id,)


async def test_one_node_grows_to_three(tmp_path: Path) -> None:
    async with running(tmp_path, 1) as cluster:
        await cluster.commit(b"one")
        for name in ("second", "third"):
            leader = await cluster.leader()
            node = newcomer(cluster, name)
            await node.consensus.start()
            await leader.consensus.add_member(node.id, 5000)
            await is_voter(cluster, node)
        first = cluster.nodes[0]
        await first.consensus.stop()
        await cluster.commit(b"without the first")
        assert (await cluster.leader()).machine.entries == [b"one", b"without the first"]
        await cluster.restart(0)
        assert len(await cluster.all_equal()) == 2


async def test_a_removed_or_emptied_node_is_not_let_in_again(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        await cluster.commit(b"one")
        leader = await cluster.leader()
        await until(lambda: all(m.folder for m in leader.consensus.members().members))
        victim = cluster.followers(leader)[0]
        position = cluster.nodes.index(victim)
        await victim.consensus.stop()
        shutil.rmtree(victim.config.data_dir)
        emptied = await cluster.restart(position)
        await until(lambda: emptied.fatal)
        assert "another data folder" in emptied.fatal.pop()
        await emptied.consensus.stop()
        # Replaced in the right order, the same address comes back.
        await leader.consensus.remove_member(victim.id, 5000)
        shutil.rmtree(victim.config.data_dir)
        fresh = cluster.nodes[position] = TestNode(replace(victim.config, join=True))
        await fresh.consensus.start()
        leader = await cluster.leader()
        await leader.consensus.add_member(fresh.id, 5000)
        await is_voter(cluster, fresh)
        await cluster.commit(b"two")
        assert await cluster.all_equal() == [b"one", b"two"]


async def test_only_the_leader_changes_members_and_one_at_a_time(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        await until(lambda: all(m.folder for m in leader.consensus.members().members))
        addresses = free_addresses(2)
        with pytest.raises(MembershipError) as caught:
            await cluster.followers(leader)[0].consensus.add_member(addresses[0], 1000)
        assert caught.value.code == "not_leader"
        await leader.consensus.add_member(addresses[0], 5000)  # never appears
        with pytest.raises(MembershipError) as caught:
            await leader.consensus.add_member(addresses[1], 5000)
        assert caught.value.code == "change_pending" and addresses[0] in str(caught.value)
        await cluster.commit(b"unharmed")
        await leader.consensus.remove_member(addresses[0], 5000)
        assert len(leader.consensus.members().members) == 3
