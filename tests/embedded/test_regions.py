"""A standby region with real nodes in one process: the commands, their refusals and their reports.

`chaos/live/regions` has the same with processes, TLS and delay.
"""

import asyncio
import json
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest
from msgspec.structs import replace
from region_site import TENANT_KEY, Site, audited, region_of, start_and_be_fenced, until

from cluster.actors.proposals.proposer import DISTANT_ENTRIES_IN_FLIGHT_MAX, ENTRIES_IN_FLIGHT_MAX
from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.restore import restore
from cluster.consensus import MembershipError
from cluster.consensus.members.member_list import Member, MemberList, after_failover, config_entry
from cluster.consensus.members.regions_and_generations import FailoverRecord, RegionLayout
from cluster.consensus.read_only_views import applied_members, regions_of
from cluster.consensus.regions import emptied_node_fencing, failover, switchover_decisions
from cluster.consensus.regions.new_generation_election import would_lose_entries
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.output_conditions import Condition
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from cluster.recovery.folders import find_losses
from cluster.recovery.report import list_losses
from cluster.recovery.stored_items import stored_items
from cluster.services.workflows.rebuild_submit_request import rebuild_request
from quorate import Client, QuorateError, SyncClient
from quorate.clients.switchover_and_failover import fail_over, switch_over
from quorate.errors import Conflict
from quorate.node import Node, NodeStartError
from quorate.testing import free_port

pytestmark = pytest.mark.usefixtures("forked")


def warnings_of(node: Node) -> str:
    assert node.parts.region_watch is not None
    return "\n".join(each.text for each in node.parts.region_watch.warnings())


async def test_a_cluster_without_regions_records_none_and_promotes_a_learner(site: Site) -> None:
    first, second = await site.start(""), await site.start("")
    for verb in ("switchover", "failover"):
        with pytest.raises(Conflict, match="recorded no regions"):
            await site.client.transport.json("POST", f"/v1/cluster/{verb}", {"to": "us"})
    node_id = second.settings.advertise
    assert (await site.command("add", node_id, "--learner"))[1]["standing"] == "learner"
    assert (await site.command("add", node_id))[1]["standing"] == "voter"
    assert (await site.command("add", node_id, "--learner"))[1]["standing"] == "voter"
    assert first.raft.consensus.members().layout is None
    assert first.proposer.in_flight_max == ENTRIES_IN_FLIGHT_MAX


async def test_the_lag_of_a_standby_is_reported_and_prevents_a_switchover(site: Site) -> None:
    primary = await site.start("eu", standby_lag_warn_seconds=0.1)
    standby = await site.start("us")
    await standby.stop()
    await site.client.submit("t")
    await until(lambda: "s behind" in warnings_of(primary))
    view = (await site.command("status"))[1]
    assert (view["regions"]["primary"], view["regions"]["standby"]) == ("eu", ["us"])
    assert any("in us is" in text for text in view["warnings"])
    assert view["members"][1]["lag_seconds"] > 0.1
    metrics = await site.metrics(primary)
    assert f'quorate_replica_lag_seconds{{member="{standby.settings.advertise}"}}' in metrics
    assert 'quorate_standby_lag_seconds{region="us"}' in metrics
    assert "quorate_standby_lease_expired 0" in metrics
    for words, reason in (
        (("switchover", "--to", "us"), "is not connected"),
        (("switchover", "--to", "mars"), "the regions are eu, us"),
        (("failover", "--to", "us"), "no node of the region 'us' answers"),
        (("lease", "5s"), "would expire at once"),
        (("lease", "1s"), "at least 2 seconds"),
    ):
        code, _, complaint = await site.command(*words)
        assert code and reason in complaint
    await site.run(standby.settings)
    await until(lambda: not warnings_of(primary))


async def test_a_switchover_needs_the_keys_and_keeps_ids_and_generation(site: Site) -> None:
    files = [site.folder / name for name in ("eu.key", "us.key")]
    files[0].write_text(TENANT_KEY)
    files[1].write_text("cd" * 32 + "\n")
    primary = await site.start("eu", encryption_key_file=files[0])
    standby = await site.start("us", encryption_key_file=files[1])
    await site.client.access.encrypt("default")
    before = await site.client.submit("t", "confidential")
    await until(lambda: "lacks the encryption key of tenant default" in warnings_of(primary))
    for words in (("switchover", "--to", "us"), ("add", standby.settings.advertise)):
        code, _, complaint = await site.command(*words)
        assert code and "lacks the encryption key" in complaint
    files[1].write_text(TENANT_KEY)
    await until(lambda: not warnings_of(primary))
    view = await switch_over(site.client, "us")
    assert (view["leader_id"], view["generation"]) == (standby.settings.advertise, 0)
    assert [m["standing"] for m in view["members"]] == ["voter", "learner"]
    assert (await site.client.jobs.get(before.id)).payload == "confidential"
    assert int((await site.client.submit("t")).id) == int(before.id) + 1


async def test_the_leader_moves_to_the_preferred_region_and_widens_its_window(site: Site) -> None:
    await site.start("eu", preferred_region="us")
    await site.start("ap", learner=False, preferred_region="us")
    preferred = await site.start("us", learner=False, preferred_region="us")
    await until(lambda: preferred.raft.is_leader)
    await until(lambda: preferred.proposer.in_flight_max == DISTANT_ENTRIES_IN_FLIGHT_MAX)
    with pytest.raises(Conflict, match="stretched"):
        await switch_over(site.client, "eu")


async def test_an_expired_lease_stops_the_primary_until_it_is_lifted(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await primary.raft.consensus.set_lease(1_000, 30_000)
    await site.client.submit("t")
    await standby.stop()
    await until(lambda: primary.raft.lacks_lease)
    assert "lease off" in warnings_of(primary)
    async with Client(primary.settings.http, retry_seconds=0) as impatient:
        with pytest.raises(QuorateError):
            await impatient.submit("t")
    assert (await site.command("lease", "off"))[1]["lease_seconds"] is None
    assert (await site.client.submit("t")).id == "2"


async def test_a_failover_is_refused_while_the_primary_answers(site: Site) -> None:
    await site.start("eu")
    standby = await site.start("us")
    for force in (False, True):  # The command refuses, and then the standby itself.
        with pytest.raises(Conflict, match="the primary still answers"):
            await fail_over(site.client, "us", force=force)
    assert standby.raft.consensus.term < 10**10


@pytest.mark.real
async def test_the_blocking_client_reports_a_refused_failover_or_switchover(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    with SyncClient([primary.settings.http, standby.settings.http]) as client:
        with pytest.raises(Conflict, match="the primary still answers"):
            await asyncio.to_thread(client.fail_over, "us")
        with pytest.raises(QuorateError, match="mars"):
            await asyncio.to_thread(client.switch_over, "mars")


async def test_a_failover_needs_a_majority_of_the_standby(site: Site) -> None:
    primary, _, other = [await site.start(region) for region in ("eu", "us", "us")]
    await until(lambda: len({node.raft.members_epoch for node in site.nodes}) == 1)
    await asyncio.gather(primary.stop(), other.stop())
    with pytest.raises(Conflict, match="only 1 of the 2 members of us answer"):
        await fail_over(site.client, "us")


def test_the_successor_changes_only_when_it_is_the_primary_or_is_removed() -> None:
    def successor(regions: str, voters: str, before: str, moving_to: str = "") -> str:
        layout = RegionLayout(tuple((r, r) for r in regions.split()), moving_to, successor=before)
        return switchover_decisions.with_successor(layout, tuple(voters.split())).successor

    assert successor("eu", "eu", "") == ""
    assert successor("eu us", "eu", "") == "us"
    assert successor("ap eu us", "eu", "us") == "us"
    for voters in ("eu", "eu us", "us"):
        for target in ("ap", "eu", "us"):
            assert successor("ap eu us", voters, "us", target) == "us"
    assert successor("eu us", "us", "us") == "eu"
    assert successor("ap eu", "eu", "us") == "ap"
    assert successor("ap eu us", "ap eu us", "") == "ap"


@pytest.mark.parametrize("committed", [31, 32])
def test_the_tail_of_a_deposed_leader_neither_blocks_a_failover_nor_fences_a_member(
    committed: int,
) -> None:
    """The founder's log ends with entry 32 of term 2. The member's log goes on to entry 40."""
    founding = FailoverRecord(10**10, ("us1", "us2"), committed, 32, ((32, 2),))
    deposed, ahead = (Mock(term_at=lambda i, t=term: 1 if i < 32 else t) for term in (1, 2))
    assert not would_lose_entries(deposed, 31, founding)
    assert would_lose_entries(ahead, 31, founding)


async def test_one_late_reply_does_not_end_the_wait_for_the_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A survey takes a second. The majority is silent in the fifth, and the lease ends later."""
    seconds = [0]

    async def survey(core: object) -> dict[str, Any]:
        seconds[0] += 1
        return {"us1": SimpleNamespace(must_wait=seconds[0] < 7)}

    core = Mock(halted=False)
    core.regions.lease.period_ms, core.regions.require_region.return_value = 6_000, ("us1",)
    monkeypatch.setattr(failover, "AGAIN_S", 0)
    monkeypatch.setattr(failover, "now", lambda: seconds[0])
    monkeypatch.setattr(failover, "_survey", survey)
    monkeypatch.setattr(failover, "_refusal", lambda *_: "no majority" * (seconds[0] == 5))
    assert await failover._until_safe(core, "us", lambda: False, ignore_obstacles=True)
    assert seconds == [7]


async def test_only_the_successor_fails_over_without_force(site: Site) -> None:
    primary, first, _ = [await site.start(region) for region in ("eu", "us", "ap")]
    assert (await site.command("status"))[1]["regions"]["successor"] == "us"
    await asyncio.gather(primary.stop(), first.stop())
    with pytest.raises(Conflict, match=r"us is the designated successor.*both run jobs"):
        await fail_over(site.client, "ap")
    assert (await fail_over(site.client, "ap", force=True))["failover"]["generation"] == 1


async def test_the_old_primary_of_an_interrupted_switchover_does_not_fail_over(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        switchover_decisions.RegionPlacement, "successor", lambda self: None
    )  # No handover.
    primary, standby = await site.start("eu"), await site.start("us")
    await site.client.transport.json("POST", "/v1/cluster/switchover", {"to": "us"})
    await until(lambda: len(standby.raft.consensus.members().voters) == 2)
    await standby.stop()
    await until(lambda: primary.raft.leader_id is None)
    with pytest.raises(Conflict, match="us is the designated successor"):
        await fail_over(site.client, "eu")
    await primary.stop()
    await site.run(standby.settings)
    assert (await fail_over(site.client, "us"))["failover"]["generation"] == 1


@pytest.mark.parametrize("has_other_peers", [False, True])
async def test_an_emptied_node_of_the_old_primary_is_fenced_until_it_joins(
    site: Site, has_other_peers: bool
) -> None:
    primary, standby = [await site.start(each, cluster_secret="s" * 20) for each in ("eu", "us")]
    await primary.stop()
    await fail_over(site.client, "us")
    address, peers = primary.settings.advertise, (f"127.0.0.1:{free_port()}",) * has_other_peers
    emptied = replace(primary.settings, data=site.folder / "emptied", peers=peers)
    with patch.object(emptied_node_fencing, "FIRST_ELECTION_AFTER_S", 60.0):
        await start_and_be_fenced(site, Mock(settings=emptied))
    assert not site.nodes[-1].raft.state.epoch, "it has served before it was fenced"
    with pytest.raises(NodeStartError, match="started as a new cluster"):
        await site.run(emptied)
    await until(lambda: f"another cluster has answered at {address}" in warnings_of(standby))
    code, _, complaint = await site.command("add", address, "--learner")
    assert code == 1 and "belongs to another cluster" in complaint
    peers = (standby.settings.advertise,)
    joined = await site.run(replace(emptied, data=site.folder / "new", join=True, peers=peers))
    await until(lambda: region_of(joined) == "eu" and not warnings_of(standby))


async def test_only_the_successor_counts_for_the_lease(site: Site) -> None:
    primary, successor, other = [await site.start(region) for region in ("eu", "us", "ap")]
    await other.stop()
    await primary.raft.consensus.set_lease(1_000, 30_000)
    held = regions_of(primary.raft.consensus).lease
    first_end = held._expires_at
    await until(lambda: held._expires_at > first_end + 1)
    await site.client.submit("t")
    await successor.stop()
    await until(lambda: primary.raft.lacks_lease)


async def test_a_dry_run_counts_the_silence_from_before_a_restart(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await site.client.submit("t")
    await until(lambda: standby.raft.state.totals.submitted)
    await standby.stop()
    await primary.stop()
    replicated_ms, standby = standby.raft.state.now_ms, await site.run(standby.settings)
    later = Mock(wraps=standby.clock, now_ms=lambda: replicated_ms + 900_000)
    with patch.object(standby.parts, "clock", later):
        code, preview, _ = await site.command("failover", "--to", "us", "--dry-run")
    assert (code, preview["dry_run"], round(preview["silent_seconds"], -2)) == (0, True, 900)
    assert standby.raft.consensus.term < 10**10
    done = await fail_over(site.client, "us")
    assert done["failover"]["last_index"] == preview["failover"]["last_index"]


def test_a_switchover_promotes_and_demotes_in_turn_while_the_target_is_healthy() -> None:
    ids = [f"{region}{number}" for region in ("eu", "us") for number in range(3)]
    members = tuple(Member(each, "voter" if each < "us" else "learner") for each in ids)
    layout = RegionLayout(tuple((each, each[:2]) for each in ids), moving_to="us")
    placement = switchover_decisions.RegionPlacement(MagicMock(), Mock())
    placement._config = Mock(node_id="eu0")
    tracker = placement._member_tracker = Mock(current=MemberList(1, members, layout=layout))
    placement.is_healthy, votes = bool, []
    while (following := placement._next_configuration()) is not None:
        with patch.object(placement, "is_healthy", lambda each: each != "us0"):
            assert placement._next_configuration() is None
        tracker.current = following
        votes.append("".join(each[0] for each in following.voters))
    assert votes == ["eeeu", "eeu", "eeuu", "euu", "euuu"]


async def test_a_voter_that_misses_the_failover_is_named(site: Site) -> None:
    primary, *present, absent = [await site.start(region) for region in ("eu", "us", "us", "us")]
    await until(lambda: len({node.raft.members_epoch for node in site.nodes}) == 1)
    await asyncio.gather(primary.stop(), absent.stop())
    node_id = absent.settings.advertise
    assert (await fail_over(site.client, "us"))["absent_voters"] == [node_id]
    await until(lambda: any(f"cluster add {node_id}" in warnings_of(node) for node in present))


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_backup_of_a_later_generation_is_restored_and_takes_new_members(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await primary.stop()
    await fail_over(site.client, "us")
    job, file = await site.client.submit("t", "after"), site.folder / "backup.tar"
    assert (await site.command("backup", str(file)))[0] == 0
    await asyncio.gather(site.client.close(), standby.stop())
    settings = replace(standby.settings, data=site.folder / "restored", peers=(), join=False)
    with open_backup_file(file) as bundle:
        await asyncio.to_thread(restore, bundle, settings, None, 0)
    site.nodes.clear()
    await site.run(settings)
    site.client = Client(settings.http, retry_seconds=60)
    assert (await site.client.jobs.get(job.id)).payload == "after"
    joined = await site.start("ap")
    assert joined.raft.state.tables.jobs.get(int(job.id)) is not None


@pytest.mark.counts_work
@pytest.mark.real
async def test_lost_handles_times_that_have_passed_and_names_workflows(site: Site) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    await standby.stop()
    post = site.client.transport.json
    steps = [{"id": "a", "name": "t"}, {"id": "b", "name": "t", "after": ["a"]}]
    await post("POST", "/v1/workflows", {"name": "report", "steps": steps})
    for options in ({"delay_seconds": 1}, {"queue_timeout_seconds": 900}):
        await post("POST", "/v1/jobs", {"name": "t", **options})
    due_by = time.time() + 1
    await primary.stop()
    await site.run(standby.settings)
    await fail_over(site.client, "us")
    await until(lambda: time.time() > due_by)
    export, data = site.folder / "lost.ndjson", primary.settings.data
    code, report, _ = await site.command(
        "lost", "--data", str(data), "--resubmit", "--export", str(export)
    )
    step, delayed, expiring = report["jobs"]
    assert (code, step["action"], report["other_changes"]) == (0, "lost_workflow", {})
    assert [(w["name"], w["job_ids"], w["action"]) for w in report["workflows"]] == [
        ("report", [step["job_id"]], "exported")
    ]
    assert delayed["new_job_id"] and expiring["new_job_id"]
    assert "run_at" not in export.read_text() and "expires_at" in export.read_text()

    foundings = site.nodes[-1].raft.consensus.members().layout.foundings
    tail, _ = find_losses([data], foundings)
    later_ms = int(datetime(2090, 1, 1, tzinfo=UTC).timestamp() * 1000)
    jobs = list_losses(tail, stored_items(tail, with_finished=False), later_ms)["jobs"]
    assert [job["action"] for job in jobs] == ["lost_workflow", "exported", "expired"]


CALLBACK = {"name": "tell", "payload": {"to": "ann"}, "on_failure": {"name": "page"}}
INNER = [
    {"id": "x", "name": "t", "payload": {"from": {"$output": "a"}}},
    {"id": "y", "workflow": [{"id": "z", "name": "t"}], "after": ["x"]},
]
STEPS = [
    {"id": "a", "name": "t", "payload": {"text": "private\n"}, "priority": 1, "tags": ["x"],
     "max_retries": 7, "retry": {"strategy": "fixed", "base_seconds": 3}, "locks": ["l"],
     "keys": {"customer": "c1"}, "requires": {"disk": "ssd"}, "metadata": {"order": "7"},
     "queue_timeout_seconds": 900, "undo": {"name": "refund"}, "on_success": CALLBACK},
    {"id": "map", "name": "t", "each": "a", "max_parallel": 2, "payload": {"n": {"$item": True}}},
    {"id": "list", "command": "true", "each": [1, {"private": 2}]},
    {"id": "if", "name": "t", "after": [{"step": "a", "on": "ended"}]},
    {"id": "any", "name": "t", "join": "any", "payload": None,
     "after": [{"step": "map", "at_least": 1}, {"step": "if", "on": "failure"}]},
    {"id": "event", "wait_for": {"event": "paid", "timeout_seconds": 60, "consume": True}},
    {"id": "sleep", "wait_for": {"until": "2040-01-01T00:00:00Z"}, "after": ["event"]},
    {"id": "inner", "workflow": INNER, "after": ["a", "sleep"]},
    {"id": "last", "name": "t", "after": ["inner"]},
]  # fmt: skip
WORKFLOW = {
    "name": "order", "steps": STEPS, "timeout_seconds": 3600,
    "traceparent": f"00-{'1' * 32}-{'2' * 16}-01",
    "logical_time": {"nominal_at": "2026-03-01T00:00:00Z", "timezone": "Europe/Berlin"},
}  # fmt: skip


@pytest.mark.counts_work
@pytest.mark.real
async def test_lost_submits_a_tenants_encrypted_workflows(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = site.folder / "keys"
    keys.write_text(TENANT_KEY.replace("default", "red"))
    primary, standby = [await site.start(each, encryption_key_file=keys) for each in ("eu", "us")]
    await site.require_keys(monkeypatch)
    await site.client.access.encrypt("red")
    key = (await site.client.access.create("app", "admin", tenant="red")).key
    await until(lambda: standby.raft.applied_index >= primary.raft.applied_index)
    await standby.stop()
    async with Client(site.client.transport.nodes, key=key, retry_seconds=60) as red:
        post = red.transport.json
        before = await post("POST", "/v1/workflows", WORKFLOW)
        pending, ended = await red.submit("t"), await red.submit("t")
        await red.jobs.cancel(ended.id)
        orphan = await red.submit("t", key=f"{ended.id}/child")
        for name in ("paused", "cancelled", f"job {pending.id}", f"job {ended.id}"):
            request = {"name": name, "key": name, "steps": STEPS[:1]}
            flow = await post("POST", "/v1/workflows", request)
            if verb := {"paused": "pause", "cancelled": "cancel"}.get(name):
                await post("POST", f"/v1/workflows/{flow['id']}/{verb}", {})
        await primary.stop()
        await site.run(standby.settings)
        await fail_over(site.client, "us")

        lost = ("lost", "--data", str(primary.settings.data), "--encryption-key-file", str(keys))
        export = site.folder / "workflows.ndjson"
        code, report, _ = await site.command(*lost, "--resubmit", "--export-workflows", str(export))
        actions = [flow["action"] for flow in report["workflows"]]
        assert (code, actions) == (0, ["exported", "exported", "finished", "exported", "exported"])
        assert export.read_text().count("private") == 5 and "qbox" not in export.read_text()
        assert next(job for job in report["jobs"] if job["job_id"] == orphan.id)["new_job_id"]
        after = await post("GET", f"/v1/workflows/{report['workflows'][0]['new_workflow_id']}")
        for name in ("id", "name", "queue", "after", "status"):
            assert [step[name] for step in after["steps"]] == [s[name] for s in before["steps"]]
        assert after["nominal_at"] == before["nominal_at"]
        first = await red.jobs.get(after["steps"][0]["job_id"])
        assert (first.payload, first.max_retries) == ({"text": "private\n"}, 7)
    assert (await site.command(*lost, "--resubmit"))[1]["workflows"] == report["workflows"]


def test_a_workflow_that_no_request_describes_is_not_exported() -> None:
    step = StepPlan("a", JobSpec("t"), (b"1",))
    branch = replace(step, id="b", after=(Edge(0, when=Condition("/total", ">", 0)),))
    assert rebuild_request(SubmitWorkflow("flow", (step, branch)), bytes) is not None
    assert (
        rebuild_request(SubmitWorkflow("flow", (replace(step, awaited_counts=(3,)),)), bytes)
        is None
    )


async def test_a_failover_a_switchover_and_the_lifting_of_an_expired_lease_are_audited(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost, first = await site.start("ap"), await site.start("eu")
    await site.require_keys(monkeypatch)
    await until(lambda: first.raft.applied_index >= lost.raft.applied_index)
    await lost.stop()
    await fail_over(site.client, "eu")
    second = await site.start("us")
    await switch_over(site.client, "us")
    placement = regions_of(second.raft.consensus).placement
    monkeypatch.setattr(placement, "is_healthy", lambda member: True)
    await second.raft.consensus.set_lease(1_000, 30_000)
    await first.stop()
    await until(lambda: second.raft.lacks_lease)
    assert (await site.command("lease", "off"))[0] == 0
    (entry,) = audited(second, "fail over")
    assert entry.by and entry.target.startswith("to eu: generation 1, after log entry")
    assert json.loads(audited(second, "switch over (requested)")[0].target) == {"to": "us"}
    assert json.loads(audited(second, "switch over")[0].target) == {"to": "us"}
    assert json.loads(audited(second, "set standby lease")[0].target) == {"seconds": 0}


async def test_a_lease_that_the_standby_does_not_confirm_is_not_audited_as_refused(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, _ = await site.start("eu"), await site.start("us")
    await site.require_keys(monkeypatch)
    consensus = primary.raft.consensus
    monkeypatch.setattr(regions_of(consensus).placement, "is_healthy", lambda member: True)
    set_lease = consensus.set_lease

    async def set_without_confirmation(lease_ms: int, timeout_ms: int) -> None:
        await set_lease(lease_ms, 30_000)
        raise MembershipError("change_pending", "the standby did not confirm the lease")

    monkeypatch.setattr(consensus, "set_lease", set_without_confirmation)
    assert (await site.command("lease", "77s"))[0] == 1
    await until(lambda: audited(primary, "set standby lease (unconfirmed)"))
    assert not audited(primary, "set standby lease (refused)")


async def test_setting_the_lease_waits_until_the_standby_has_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, standby = await site.start("eu"), await site.start("us")
    consensus, regions = primary.raft.consensus, regions_of(primary.raft.consensus)
    assert regions is not None
    monkeypatch.setattr(regions.placement, "is_healthy", lambda member: True)
    await consensus.set_lease(600_000, 60_000)
    assert standby.raft.consensus.members().layout.lease_ms == 600_000
    await standby.stop()  # It fails so late that the leader still takes it for healthy.
    setting = asyncio.create_task(consensus.set_lease(500_000, 60_000))
    await until(lambda: applied_members(consensus).layout.lease_ms == 500_000)
    await consensus.set_lease(0, 60_000)  # Lifting the lease does not wait.
    assert not setting.done()
    await primary.stop()
    with pytest.raises(MembershipError, match=f"{standby.settings.advertise} did not confirm"):
        await setting


@pytest.mark.parametrize("unaware", ["eu", "us"])
async def test_a_lease_that_one_side_lacks_does_not_permit_a_failover(
    monkeypatch: pytest.MonkeyPatch, unaware: str
) -> None:
    """The regions are cut off from each other, and the command reaches both."""
    members = [{"id": region, "region": region} for region in ("eu", "us")]
    common = {"members": members, "term": 1, "generation": 0, "consensus": {}}
    views = {
        region: common
        | {"node_id": region, "is_leader": region == "eu"}
        | {"regions": {"lease_seconds": None if region == unaware else 5.0}}
        for region in ("eu", "us")
    }
    monkeypatch.setattr(
        "quorate.clients.switchover_and_failover.node_views", AsyncMock(return_value=views)
    )
    with pytest.raises(Conflict, match="the primary still answers"):
        await fail_over(Mock(), "us")


@pytest.mark.counts_work
@pytest.mark.real
async def test_lost_reads_the_folder_of_a_voter_whose_own_founding_failed(site: Site) -> None:
    """The member with the longest log begins the founding and fails. The others then succeed."""
    primary, *others, ahead = [await site.start(region) for region in ("eu", "us", "us", "us")]
    await until(lambda: len({node.raft.members_epoch for node in site.nodes}) == 1)
    await asyncio.gather(*(node.stop() for node in others))
    job = await site.client.submit("t")
    await until(lambda: ahead.raft.applied_index >= primary.raft.applied_index)
    await primary.stop()
    consensus, core = ahead.raft.consensus, ahead.raft.consensus._core
    founders, last = consensus.members().layout.members_in("us"), core.journal.last_index
    core.engine.vote_in(10**10, ahead.settings.advertise)
    core.engine.append(
        config_entry(
            after_failover(consensus.members(), FailoverRecord(10**10, founders, last, last))
        )
    )
    await ahead.stop()
    for node in others:
        await site.run(node.settings)
    await fail_over(site.client, "us")
    folders = [word for node in (primary, ahead) for word in ("--data", str(node.settings.data))]
    code, report, _ = await site.command("lost", *folders)
    assert (code, [each["job_id"] for each in report["jobs"]]) == (0, [job.id])


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("order", [("us", "ap"), ("ap", "us")])
async def test_of_two_rival_failovers_the_later_survives_and_lost_returns_the_others_jobs(
    site: Site, order: tuple[str, str]
) -> None:
    """The later region has more of the old primary's log, so the two cuts differ."""
    nodes = {region: await site.start(region) for region in ("eu", "us", "ap")}
    primary, loser, winner = nodes["eu"], nodes[order[0]], nodes[order[1]]
    await until(lambda: len({node.raft.members_epoch for node in site.nodes}) == 1)
    await loser.stop()
    shared = [await site.client.submit("t", "shared") for _ in range(20)]
    await until(lambda: winner.raft.applied_index >= primary.raft.applied_index)
    await winner.stop()
    unreplicated = await site.client.submit("t")
    await primary.stop()

    async def fail_over_alone(node: Node) -> str:
        running = await site.run(node.settings)
        async with Client(node.settings.http, retry_seconds=60) as client:
            await fail_over(client, node.settings.region, force=True)
            job = await client.submit("t", node.settings.region)
        if node is loser:
            await start_and_be_fenced(site, primary)
            await running.stop()
        return job.id

    lost_id, kept_id = await fail_over_alone(loser), await fail_over_alone(winner)
    assert abs(int(lost_id) - int(kept_id)) > 10**10
    survivor = site.nodes[-1]
    await start_and_be_fenced(site, loser)
    assert survivor.raft.is_leader and (await site.client.jobs.get(shared[-1].id))

    folders = [word for node in (loser, primary) for word in ("--data", str(node.settings.data))]
    code, _, complaint = await site.command("lost", *folders)
    assert code == 1 and "belong to another generation" in complaint
    for words, job_id in ((folders[:2], lost_id), (folders[2:], unreplicated.id)):
        code, report, _ = await site.command("lost", *words, "--resubmit")
        assert (code, report["other_changes"]) == (0, {})
        assert [(job["job_id"], job["action"]) for job in report["jobs"]] == [(job_id, "exported")]

    def dialled() -> set[str]:
        return {*survivor.raft.consensus.members().layout.possible_rivals}

    assert (await site.command("remove", loser.settings.advertise))[0] == 0
    assert dialled() == {primary.settings.advertise}


RICH = {
    "name": "t", "payload": {"text": "line\nbreak"}, "queue": "q", "priority": 2, "tags": ["a"],
    "max_retries": 7, "retry": {"strategy": "fixed", "base_seconds": 3}, "timeout_seconds": 9,
    "run_at": "2040-01-01T00:00:00Z", "unique_key": "mine", "keys": {"customer": "c1"},
    "requires": {"disk": "ssd"}, "description": "words", "metadata": {"order": "7"},
}  # fmt: skip
SAME = (*{*RICH} - {"run_at", "requires"}, "scheduled_at", "placement")


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_failover_fences_the_primary_and_lost_returns_its_jobs(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "DOUBT_S", 10.0)
    keys, export = site.folder / "keys", site.folder / "lost.ndjson"
    keys.write_text(TENANT_KEY)
    common = {"encryption_key_file": keys, "backup_folder": site.folder / "backups"}
    primary, standby = await site.start("eu", **common), await site.start("us", **common)
    client, post = site.client, site.client.transport.json
    await client.access.encrypt("default")
    kept, cancelled = await client.submit("t", "kept"), await client.submit("t")
    index = primary.raft.applied_index
    await until(lambda: standby.raft.applied_index >= index)
    await standby.stop()

    rich = (await post("POST", "/v1/jobs", RICH))["job_id"]
    original = await post("GET", f"/v1/jobs/{rich}")
    plain, ended = await client.submit("t"), await client.submit("t", "ended")
    child = await client.submit("t", key=f"{plain.id}/child")
    linked = (await post("POST", "/v1/jobs", {"name": "t", "depends_on": [kept.id]}))["job_id"]
    for handle in (cancelled, ended):
        await client.jobs.cancel(handle.id)
    old_token = (await client.locks.acquire("l", "old")).fence
    await primary.stop()
    await site.run(standby.settings)

    code, answer, _ = await site.command("failover", "--to", "us")
    assert (code, answer["failover"]["generation"]) == (0, 1)
    assert (await client.jobs.get(kept.id)).payload == "kept"
    assert int((await client.submit("t")).id) > 10**10
    assert (await client.locks.acquire("l", "new")).fence > old_token
    await until(lambda: any((site.folder / "backups").glob("*-g1/*.tar")))

    lost = ("lost", "--data", str(primary.settings.data))
    assert "--encryption-key-file" in (await site.command(*lost, "--export", str(export)))[2]
    lost += ("--encryption-key-file", str(keys), "--resubmit")
    code, report, _ = await site.command(*lost, "--export", str(export))
    assert code == 1 and len(export.read_text().splitlines()) == 4
    assert {job["job_id"]: job["action"] for job in report["jobs"]} == {
        cancelled.id: "runs_again", rich: "exported", plain.id: "exported", ended.id: "finished",
        child.id: "exported", linked: "exported",
    }  # fmt: skip
    assert report["other_changes"] == {"CancelJobs": 1}
    new_id = next(job["new_job_id"] for job in report["jobs"] if job["job_id"] == rich)
    copy = await post("GET", f"/v1/jobs/{new_id}")
    assert {name: copy[name] for name in SAME} == {name: original[name] for name in SAME}

    await start_and_be_fenced(site, primary)
    for _ in range(100):  # The fenced node may not have released its ports yet.
        with pytest.raises(NodeStartError) as refusal:
            await Node(primary.settings).start()
        if "already in use" not in str(refusal.value):
            break
        await asyncio.sleep(0.1)
    assert "quorate cluster lost" in str(refusal.value)
    assert (await site.command(*lost))[1]["jobs"] == report["jobs"], "a repeat submits nothing new"


async def test_a_standby_outwaits_the_lease_by_a_tenth_and_then_fences_the_primary(
    site: Site,
) -> None:
    """The standby's clock may be that much faster than the primary's."""
    primary, standby = await site.start("eu"), await site.start("us")
    await primary.raft.consensus.set_lease(3_000, 30_000)
    await primary.stop()
    done = await fail_over(site.client, "us")
    assert 3.3 <= done["silent_seconds"] < 4
    await until(lambda: standby.raft.is_leader)
    await start_and_be_fenced(site, primary)


async def test_the_lease_needs_a_majority_of_the_standby_and_ends_on_time(site: Site) -> None:
    primary, first, second, _ = [await site.start(each) for each in ("eu", "us", "us", "us")]
    await first.stop()
    await primary.raft.consensus.set_lease(1_000, 30_000)
    await asyncio.sleep(1.5)
    term = primary.raft.consensus.term
    await second.stop()
    await asyncio.sleep(0.5)
    assert primary.raft.is_leader and not primary.raft.lacks_lease
    await asyncio.sleep(0.6)
    assert not primary.raft.is_leader or primary.raft.consensus.term > term


async def test_a_standby_is_as_far_behind_as_its_majority(site: Site) -> None:
    primary = await site.start("eu", standby_lag_warn_seconds=1)
    _, stopped = await site.start("us"), await site.start("us")
    await stopped.stop()
    await site.client.submit("t")
    await until(lambda: "in us is not connected" in warnings_of(primary))
    await asyncio.sleep(1.1)
    await site.client.submit("t")  # The oldest missing entry counts.
    assert "in us is 1 s behind" in warnings_of(primary)
    assert primary.parts.region_watch is not None
    assert primary.parts.region_watch.standby_lags_s() == {"us": pytest.approx(1.1, abs=0.3)}
    with pytest.raises(MembershipError, match="would expire at once"):
        await primary.raft.consensus.set_lease(5_000, 30_000)
    with pytest.raises(Conflict, match="is not connected"):
        await switch_over(site.client, "us")
