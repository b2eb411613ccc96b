"""Tests that the feature level rises once all members support it and the rollback delay ends."""

import asyncio
from typing import Any

import pytest
from actor_rig import LATENCY_S, Rig, virtual

from cluster.actors.errors import LevelTooLow
from cluster.actors.maintenance.feature_level_upgrader import (
    CHECK_INTERVAL_S,
    FeatureLevelUpgrader,
    UpgradeRefused,
)
from cluster.actors.proposals import proposer
from cluster.actors.proposals.audit_context import SIGNER
from cluster.consensus import PeerStatus, Role
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    HIGHEST_LEVEL,
    OLDEST_SERVED_LEVEL,
    LevelSupport,
)
from cluster.machine.state import State
from cluster.machine.stored.templates.commands import TagTemplate

DELAY_S = 100.0
OLD_LEVEL = OLDEST_SERVED_LEVEL
OLDER = LevelSupport(OLD_LEVEL)
NEWER = LevelSupport(HIGHEST_LEVEL)


@pytest.fixture
def new_command(monkeypatch: pytest.MonkeyPatch) -> TagTemplate:
    """A command that the proposer takes for one of the highest level."""

    def level_of(kind: type) -> int:
        return HIGHEST_LEVEL if kind is TagTemplate else OLD_LEVEL

    monkeypatch.setattr(proposer, "highest_level_needed", level_of)
    monkeypatch.setattr(proposer, "level_needed", lambda command: level_of(type(command)))
    return TagTemplate("report", "golden", 1)


def peer(name: str, support: LevelSupport | None, *, connected: bool = True) -> PeerStatus:
    return PeerStatus(name, connected, support.meta() if support is not None else {}, 0, 0.0)


async def leader(
    *others: PeerStatus, support: LevelSupport = NEWER
) -> tuple[Rig, FeatureLevelUpgrader]:
    """Starts a leader of a cluster that is still at the last release's feature level."""
    rig = Rig(level=OLD_LEVEL)
    rig.raft.support = support
    rig.log.others = list(others)
    upgrader = FeatureLevelUpgrader(rig.raft, rig.proposer, DELAY_S)
    await rig.lead([upgrader, rig.dispatcher])
    return rig, upgrader


@virtual
async def test_a_cluster_is_raised_when_all_know_the_level_and_the_delay_has_passed() -> None:
    rig, upgrader = await leader(peer("b", NEWER), peer("c", OLDER))
    await asyncio.sleep(DELAY_S + 1)
    assert rig.raft.feature_level == OLD_LEVEL
    assert upgrader.raises_in_s() is None
    rig.log.others[1] = peer("c", NEWER)
    await asyncio.sleep(DELAY_S / 2)
    assert rig.raft.feature_level == OLD_LEVEL
    assert 0 < (upgrader.raises_in_s() or 0) <= DELAY_S / 2 + CHECK_INTERVAL_S
    await asyncio.sleep(DELAY_S / 2 + 2 * CHECK_INTERVAL_S)
    assert rig.raft.feature_level == HIGHEST_LEVEL
    assert upgrader.raises_in_s() is None


@virtual
async def test_nothing_is_raised_while_a_member_is_away_or_says_nothing() -> None:
    for other in (peer("b", NEWER, connected=False), peer("b", None)):
        rig, _ = await leader(other, peer("c", NEWER))
        await asyncio.sleep(2 * DELAY_S)
        assert rig.raft.feature_level == OLD_LEVEL
        await rig.resign()


@virtual
async def test_a_member_that_was_away_for_a_moment_does_not_start_the_delay_anew() -> None:
    rig, _ = await leader(peer("b", NEWER))
    await asyncio.sleep(DELAY_S - 5)
    rig.log.others = [peer("b", NEWER, connected=False)]
    await asyncio.sleep(2)
    rig.log.others = [peer("b", NEWER)]
    await asyncio.sleep(3 + 2 * CHECK_INTERVAL_S)
    assert rig.raft.feature_level == HIGHEST_LEVEL


@virtual
async def test_a_downgraded_member_restarts_the_delay() -> None:
    rig, _ = await leader(peer("b", NEWER))
    await asyncio.sleep(DELAY_S - 5)
    rig.log.others = [peer("b", OLDER)]
    await asyncio.sleep(2 * CHECK_INTERVAL_S)
    rig.log.others = [peer("b", NEWER)]
    await asyncio.sleep(DELAY_S - 5)
    assert rig.raft.feature_level == OLD_LEVEL
    await asyncio.sleep(5 + 2 * CHECK_INTERVAL_S)
    assert rig.raft.feature_level == HIGHEST_LEVEL


@virtual
async def test_a_cluster_that_never_ran_an_earlier_release_is_raised_without_the_delay() -> None:
    born = LevelSupport(HIGHEST_LEVEL, born=HIGHEST_LEVEL)
    rig, _ = await leader(peer("b", born._replace(held=OLD_LEVEL)), support=born)
    assert rig.raft.feature_level == OLD_LEVEL
    rig.log.others = [peer("b", born)]
    await asyncio.sleep(CHECK_INTERVAL_S + 3 * LATENCY_S)
    assert rig.raft.feature_level == HIGHEST_LEVEL


@virtual
async def test_a_founder_that_has_answered_limits_the_first_level_while_it_is_away() -> None:
    born = LevelSupport(HIGHEST_LEVEL, born=HIGHEST_LEVEL)
    rig = Rig(level=BASE_LEVEL)
    away = peer("c", born._replace(held=OLD_LEVEL), connected=False)
    rig.raft.support, rig.log.others = born, [peer("b", born), away]
    levels = list[int]()
    rig.raft.on_leadership(lambda leads: levels.append(rig.raft.feature_level))
    rig.log.become(Role.LEADER)
    await asyncio.sleep(1)
    assert levels == [OLD_LEVEL]


@virtual
async def test_any_member_can_hold_the_level() -> None:
    held = LevelSupport(HIGHEST_LEVEL, held=OLD_LEVEL)
    for rig, upgrader in (await leader(peer("b", held)), await leader(support=held)):
        await asyncio.sleep(2 * DELAY_S)
        assert rig.raft.feature_level == OLD_LEVEL
        with pytest.raises(UpgradeRefused, match=f"limits the level to {OLD_LEVEL}"):
            await upgrader.raise_now(None)
        await rig.resign()


@virtual
async def test_a_manual_upgrade_skips_the_delay_and_names_every_obstacle() -> None:
    rig, upgrader = await leader(
        peer("b", OLDER), peer("c", NEWER, connected=False), peer("e", NEWER)
    )
    with pytest.raises(UpgradeRefused) as caught:
        await upgrader.raise_now(None)
    assert caught.value.reasons == [
        f"b supports only feature levels up to {OLD_LEVEL}: upgrade it",
        "c is not connected: start it, or remove it",
    ]
    with pytest.raises(
        UpgradeRefused, match=f"me supports only feature levels up to {HIGHEST_LEVEL}"
    ):
        await upgrader.raise_now(HIGHEST_LEVEL + 1)
    with pytest.raises(UpgradeRefused, match="never be lowered"):
        await upgrader.raise_now(OLD_LEVEL - 1)
    rig.log.others = [peer("b", NEWER)]
    assert await upgrader.raise_now(None, is_dry_run=True) == HIGHEST_LEVEL
    assert rig.raft.feature_level == OLD_LEVEL
    assert await upgrader.raise_now(None) == rig.raft.feature_level == HIGHEST_LEVEL
    assert await upgrader.raise_now(HIGHEST_LEVEL) == HIGHEST_LEVEL
    assert sum(isinstance(command, c.RaiseLevel) for command in rig.log.commands()) == 1


@virtual
async def test_a_leader_of_an_older_release_refuses_the_upgrade() -> None:
    _, upgrader = await leader(peer("b", NEWER), support=OLDER)
    with pytest.raises(UpgradeRefused, match=f"me supports only feature levels up to {OLD_LEVEL}:"):
        await upgrader.raise_now(None)


@virtual
async def test_a_leader_at_the_highest_level_sets_no_timer() -> None:
    rig = Rig()
    upgrader = FeatureLevelUpgrader(rig.raft, rig.proposer, DELAY_S)
    await rig.lead([upgrader])
    await asyncio.sleep(CHECK_INTERVAL_S)
    assert upgrader._timer is None


@virtual
async def test_the_level_check_also_applies_to_signed_commands(
    new_command: TagTemplate,
) -> None:
    rig, _ = await leader(peer("b", OLDER))
    signer = SIGNER.set("ann")
    try:
        with pytest.raises(LevelTooLow, match=f"TagTemplate needs feature level {HIGHEST_LEVEL}"):
            await rig.proposer.propose(new_command)
    finally:
        SIGNER.reset(signer)


@virtual
async def test_what_an_older_member_cannot_read_is_not_proposed(new_command: TagTemplate) -> None:
    rig, _ = await leader(peer("b", OLDER))
    with pytest.raises(LevelTooLow, match=f"the cluster is at {OLD_LEVEL}"):
        await rig.proposer.propose(new_command)
    with pytest.raises(LevelTooLow):
        rig.proposer.propose_together([(c.PurgeDead([]), None), (new_command, None)])
    await rig.proposer.propose(c.PurgeDead([]))
    assert new_command not in rig.log.commands()
    await rig.proposer.propose(c.RaiseLevel(HIGHEST_LEVEL))
    await rig.proposer.propose(new_command)
    assert new_command in rig.log.commands()


@virtual
async def test_a_release_that_meets_a_level_it_does_not_know_stops_before_it_applies_more() -> None:
    said: list[str] = []
    told: list[int] = []
    effects: list[Any] = []
    rig = Rig(level=OLD_LEVEL, on_fatal=said.append)
    rig.raft.support = OLDER
    rig.raft.on_level(told.append)
    entry = c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(HIGHEST_LEVEL)]))
    rig.raft.on_effects(lambda effect, index: effects.append(effect))
    assert rig.raft.apply(entry, 1) is None
    assert said == [
        f"the data is at feature level {HIGHEST_LEVEL}, but this release knows levels up to "
        f"{OLD_LEVEL}. Use a release that knows level {HIGHEST_LEVEL}, because a cluster never "
        "goes back to a lower level"
    ]
    assert told == [HIGHEST_LEVEL]
    digest = rig.raft.state.digest
    assert rig.raft.apply(c.encode_batch(c.Batch(1, 5, [c.PurgeDead([])])), 2) is None
    assert (rig.raft.state.digest, effects) == (digest, [])


@virtual
async def test_a_snapshot_above_the_level_is_refused_and_one_within_it_is_taken_over() -> None:
    state = State()
    state.level = HIGHEST_LEVEL
    chunks = list(snapshot.dump(state))
    rig = Rig(level=OLD_LEVEL)
    told: list[int] = []
    rig.raft.on_level(told.append)
    rig.raft.restore(chunks)
    assert (rig.raft.feature_level, told) == (HIGHEST_LEVEL, [HIGHEST_LEVEL])
    older = Rig(level=OLD_LEVEL)
    older.raft.support = OLDER
    with pytest.raises(ValueError, match=f"this release knows levels up to {OLD_LEVEL}"):
        older.raft.restore(chunks)
