"""Failovers of an idle cluster, and during a switchover."""

import asyncio
from typing import Any
from unittest.mock import Mock, patch

import pytest
from region_site import Site, until

from cluster.consensus.members.member_list import MemberList
from cluster.consensus.read_only_views import applied_members
from cluster.consensus.regions.switchover_decisions import RegionPlacement
from tests.nightly import first

pytestmark = pytest.mark.usefixtures("forked")


async def test_the_silence_of_an_idle_primary_counts_from_its_last_heartbeat(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    last_contact_ms = standby.parts.region_watch.last_contact_ms
    await until(lambda: last_contact_ms() > standby.raft.state.now_ms + 500)
    await standby.stop()
    await primary.stop()
    standby = await site.run(standby.settings)
    with patch.object(
        standby.parts,
        "clock",
        Mock(wraps=standby.clock, now_ms=lambda: last_contact_ms() + 30_000),
    ):
        _, preview, _ = await site.command("failover", "--to", "us", "--dry-run")
    assert preview["silent_seconds"] == 30


@pytest.mark.parametrize("votes", first(1, ["eeuu", "eeeu", "eeu", "euu"]))
async def test_the_old_region_gets_back_from_a_switchover_whose_target_is_lost(
    site: Site, votes: str
) -> None:
    old = [await site.start("eu", learner=False) for _ in range(3)]
    new = [await site.start("us") for _ in range(3)]
    job, proceed = await site.client.submit("t"), RegionPlacement._next_configuration

    def is_reached(members: MemberList) -> bool:
        return "".join(sorted(members.layout.region_of(v)[0] for v in members.voters)) == votes

    def halt(self: Any) -> MemberList | None:
        return None if is_reached(self._member_tracker.current) else proceed(self)

    with patch.object(RegionPlacement, "_next_configuration", halt):
        await site.client.transport.json("POST", "/v1/cluster/switchover", {"to": "us"})
        await until(lambda: all(is_reached(applied_members(n.raft.consensus)) for n in site.nodes))
        await asyncio.gather(*(node.stop() for node in new))
    if votes.count("u") == 1:
        await site.client.switch_over("eu")
    else:
        await until(lambda: not any(node.raft.is_leader for node in old))
        code, _, complaint = await site.command("switchover", "--to", "eu", "--retry-seconds", "0")
        assert code and "failover --to eu --force" in complaint, complaint
        code, _, complaint = await site.command("failover", "--to", "eu", "--force")
        assert code == 0, complaint
    assert (await site.client.jobs.cancel(job.id)).status == "cancelled"
