"""A single node changes its address and gets peers, which start in every order."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from consensus_helpers import SMALL, Cluster, TestNode, entries, free_addresses, running, until

from cluster.consensus import ConsensusStartError
from cluster.consensus.members.regions_and_generations import TERMS_PER_GENERATION
from cluster.consensus.read_only_views import (
    founding_warnings,
    other_clusters,
    second_cluster_reason,
)
from cluster.consensus.snapshots.restored_data_folder import bootstrap, create_data_folder

OLD, SECOND, THIRD = range(3)
ENTRIES = entries(0, 30)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three stopped nodes that are each other's peers. The first one has run alone before."""
    cluster = Cluster(tmp_path, 3, **SMALL)
    peers = cluster.nodes[OLD].config.peers
    old = await cluster.restart(OLD, peers=())
    await cluster.commit(*ENTRIES)
    await old.consensus.stop()
    cluster.nodes[OLD] = old.again(peers=peers)
    yield cluster
    await cluster.stop()


async def refusal(cluster: Cluster, position: int, **changes: Any) -> str:
    with pytest.raises(ConsensusStartError) as caught:
        await cluster.restart(position, **changes)
    return str(caught.value)


async def join_both(cluster: Cluster) -> None:
    for position in (SECOND, THIRD):
        await join(cluster, position)
    assert await cluster.all_equal() == ENTRIES
    for node in cluster.nodes:
        assert not node.fatal and not founding_warnings(node.consensus)


async def join(cluster: Cluster, position: int) -> None:
    node = await cluster.restart(position, join=True, peers=(cluster.nodes[OLD].id,))
    leader = await cluster.leader()
    await leader.consensus.add_member(node.id, 30_000)
    await until(lambda: node.id in leader.consensus.members().voters)


async def move(cluster: Cluster, **changes: Any) -> TestNode:
    (address,) = free_addresses(1)
    return await cluster.restart(OLD, node_id=address, listen=address, **changes)


async def test_new_nodes_beside_a_running_cluster_are_told_to_join(cluster: Cluster) -> None:
    old = await cluster.restart(OLD)
    assert "only member" in founding_warnings(old.consensus)[0].text
    for position in (SECOND, THIRD):
        message = await refusal(cluster, position)
        assert f"--join --peers {old.id}" in message
        assert f"quorate cluster add {cluster.nodes[position].id}" in message
    await join_both(cluster)


async def test_a_refusal_ends_when_the_old_node_is_emptied(cluster: Cluster) -> None:
    old = await cluster.restart(OLD)
    await refusal(cluster, SECOND)
    await old.consensus.stop()
    shutil.rmtree(old.config.data_dir)
    for position in (OLD, SECOND, THIRD):
        await cluster.restart(position)
    await cluster.leader()


async def test_new_nodes_wait_for_the_old_node_and_stop_when_it_appears(cluster: Cluster) -> None:
    new = [await cluster.restart(position) for position in (SECOND, THIRD)]
    await asyncio.sleep(10)
    assert [node.consensus.term for node in new] == [0, 0]
    await cluster.restart(OLD)
    await until(lambda: all(node.fatal for node in new))
    assert "--join" in new[0].fatal[0]
    again = await cluster.restart(SECOND, join=True)
    await until(lambda: again.fatal)
    assert f"move {again.config.data_dir} away" in again.fatal[0]
    for node in cluster.nodes[SECOND:]:
        await node.consensus.stop()
        shutil.rmtree(node.config.data_dir)
    await join_both(cluster)


async def test_a_peer_with_a_wrong_list_does_not_keep_a_majority_from_founding(
    cluster: Cluster,
) -> None:
    shutil.rmtree(cluster.nodes[OLD].config.data_dir)
    await cluster.restart(OLD, peers=(cluster.nodes[SECOND].id,))
    await cluster.restart(SECOND)
    await cluster.restart(THIRD)
    assert not second_cluster_reason((await cluster.leader()).consensus)


async def test_a_stray_cluster_at_a_members_address_is_only_a_warning(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as cluster:
        member = cluster.nodes[SECOND].consensus
        await until(lambda: all(each.folder for each in member.members().members))
        stray = await cluster.restart(OLD, peers=(), data_dir=tmp_path / "stray")
        await until(lambda: stray.consensus.is_leader_ready)
        member = (await cluster.restart(SECOND)).consensus
        await until(lambda: founding_warnings(member))
        assert not second_cluster_reason(member)


async def test_members_restart_with_outdated_peers(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.restart(OLD)
    await join_both(cluster)
    await cluster.stop()
    async with running(tmp_path / "other", 1) as other:
        await other.commit(b"other")
        await cluster.restart(OLD, peers=())
        await cluster.restart(SECOND, join=False, peers=(other.nodes[0].id,))
        await cluster.restart(THIRD, peers=(other.nodes[0].id,))
        await cluster.commit(b"more")
        assert await cluster.all_equal() == [*ENTRIES, b"more"]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_sole_member_moves_and_grows(cluster: Cluster, has_snapshot: bool) -> None:
    old = await cluster.restart(OLD)
    await cluster.leader()
    if has_snapshot:
        await old.consensus.snapshot_now()
    await move(cluster)
    moved = await move(cluster, cluster_secret="another secret")
    assert moved.consensus.members().ids == (moved.id,)
    assert moved.consensus.cluster_id == old.consensus.cluster_id
    await cluster.restart(OLD, cluster_secret=old.config.cluster_secret)
    cluster.nodes[SECOND] = cluster.nodes[SECOND].again(node_id=old.id, listen=old.id)
    await join_both(cluster)


@pytest.mark.parametrize("goes_back", [False, True])
async def test_a_move_survives_a_crash_before_its_log_entry(
    cluster: Cluster, tmp_path: Path, goes_back: bool
) -> None:
    old = cluster.nodes[OLD]
    journal = old.config.data_dir / "journal"
    shutil.copytree(journal, tmp_path / "before")
    moved = await move(cluster)
    await moved.consensus.stop()
    shutil.rmtree(journal)
    shutil.copytree(tmp_path / "before", journal)
    address = old.id if goes_back else moved.id
    await cluster.restart(OLD, node_id=address, listen=address)
    await join_both(cluster)


@pytest.mark.parametrize("generation", [0, 1])
async def test_a_restored_node_moves_before_its_first_start(
    cluster: Cluster, tmp_path: Path, generation: int
) -> None:
    old = cluster.nodes[OLD]
    old.machine.entries = ENTRIES
    term = generation * TERMS_PER_GENERATION + 3
    with create_data_folder(tmp_path / "restored", old.id) as folder:
        chunks = old.machine.snapshot()
        bootstrap(folder, old.id, (), None, index=50, term=term, origin=b"x", chunks=chunks)
    await move(cluster, data_dir=folder.root)
    await join_both(cluster)


async def test_a_member_with_others_cannot_move(cluster: Cluster) -> None:
    await cluster.restart(OLD)
    await join(cluster, SECOND)
    with pytest.raises(ConsensusStartError, match="quorate cluster replace"):
        await move(cluster)


async def test_a_copy_of_a_peers_folder_is_refused(cluster: Cluster) -> None:
    shutil.copytree(cluster.nodes[OLD].config.data_dir, cluster.nodes[SECOND].config.data_dir)
    assert "one of its peers" in await refusal(cluster, SECOND)


async def test_a_node_that_joins_does_not_move(cluster: Cluster) -> None:
    with pytest.raises(ConsensusStartError, match="join is set"):
        await move(cluster, join=True)


@pytest.mark.parametrize("original", ["leads", "follows", "is removed"])
async def test_a_copy_of_a_members_folder_never_connects(cluster: Cluster, original: str) -> None:
    shutil.copytree(cluster.nodes[OLD].config.data_dir, cluster.nodes[THIRD].config.data_dir)
    old = await cluster.restart(OLD)
    await join(cluster, SECOND)
    leader = old.consensus
    if original != "leads":
        await leader.transfer_leadership(cluster.nodes[SECOND].id, 30_000)
        leader = (await cluster.leader(but=old)).consensus
    if original == "is removed":
        await leader.remove_member(old.id, 30_000)
    copy = await cluster.restart(THIRD, peers=())
    await leader.add_member(copy.id, 30_000)
    await until(lambda: any("copies" in peer.refusal for peer in leader.peers()))
    assert other_clusters(leader) == [copy.id]
    assert copy.id not in leader.members().voters


@pytest.mark.parametrize("has_moved", [False, True])  # A move leads to another cluster id.
async def test_a_first_node_that_lost_its_disk_reports_its_second_cluster(
    cluster: Cluster, has_moved: bool
) -> None:
    old = await (move(cluster) if has_moved else cluster.restart(OLD))
    await join_both(cluster)
    await cluster.stop()
    shutil.rmtree(old.config.data_dir)
    emptied = await cluster.restart(OLD, peers=())
    await cluster.commit(b"second cluster")

    await cluster.restart(SECOND)  # Without a leader, it may be left over from an old cluster.
    await until(lambda: founding_warnings(emptied.consensus))
    assert not second_cluster_reason(emptied.consensus)

    await cluster.restart(THIRD)
    await until(lambda: f"cluster remove {old.id}" in second_cluster_reason(emptied.consensus))
    leader = await cluster.leader(but=emptied)
    assert not second_cluster_reason(leader.consensus)

    await leader.consensus.remove_member(old.id, 30_000)
    await until(lambda: not founding_warnings(emptied.consensus))


async def test_a_first_node_with_join_rejoins_after_losing_its_disk(cluster: Cluster) -> None:
    await cluster.restart(OLD, join=True)
    await join_both(cluster)
    old = await cluster.restart(OLD)
    assert await cluster.all_equal() == ENTRIES
    await old.consensus.stop()
    shutil.rmtree(old.config.data_dir)
    emptied = await cluster.restart(OLD)
    leader = await cluster.leader(but=emptied)
    await leader.consensus.remove_member(old.id, 30_000)
    await leader.consensus.add_member(old.id, 30_000)
    await until(lambda: emptied.machine.entries == ENTRIES)


@pytest.mark.parametrize("first_secret", [None, "the secret"])
async def test_join_is_not_ignored_on_a_node_that_has_run_alone(
    cluster: Cluster, first_secret: str | None
) -> None:
    await cluster.restart(SECOND, peers=(), cluster_secret=first_secret)
    await cluster.commit(b"alone")
    peers = (cluster.nodes[OLD].id,)
    used = await cluster.restart(SECOND, join=True, peers=peers, cluster_secret="the secret")
    assert not second_cluster_reason(used.consensus)
    assert "join is set" in founding_warnings(used.consensus)[0].text

    old = await cluster.restart(OLD, cluster_secret="the secret")
    await until(lambda: "data folder away" in second_cluster_reason(used.consensus))
    assert not second_cluster_reason(old.consensus)
    await old.consensus.stop()
    await asyncio.sleep(5)
    assert second_cluster_reason(used.consensus)


async def test_a_restored_node_serves_beside_its_old_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    old = await cluster.restart(OLD)
    await join_both(cluster)
    with create_data_folder(tmp_path / "restored", old.id) as folder:
        chunks = old.machine.snapshot()
        bootstrap(folder, old.id, (), None, index=50, term=3, origin=b"x", chunks=chunks)
    restored = await cluster.restart(OLD, data_dir=folder.root, join=True)
    await asyncio.sleep(5)
    assert not second_cluster_reason(restored.consensus)
