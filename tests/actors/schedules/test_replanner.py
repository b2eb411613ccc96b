"""Tests that schedules are replanned once when tzdata, croniter or a calendar changes."""

import asyncio

from actor_rig import Rig, virtual

from cluster.actors.schedules.replanner import RECHECK_S, Replanner
from cluster.actors.schedules.scheduler import Scheduler
from cluster.actors.time.timekeeper import Timekeeper
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import (
    DeleteCalendar,
    PutCalendar,
    PutSchedule,
    ReplanSchedule,
    SetReleases,
    SetTimeBack,
)
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.policy.timing import TIMING_VERSIONS

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
NOW, OLDER = "tzdata 2026.2, croniter 7.0.0", "tzdata 2026.1, croniter 7.0.0"


async def leading(releases: str = NOW) -> Rig:
    rig = Rig()
    await lead(rig, releases)
    return rig


async def lead(rig: Rig, releases: str) -> None:
    await rig.lead(
        [
            Timekeeper(rig.raft, rig.proposer, rig.clock),
            Scheduler(rig.raft, rig.proposer, rig.clock),
            Replanner(rig.raft, rig.proposer, rig.clock, releases),
        ]
    )


def daily(**fields: object) -> TimingPlan:
    return TimingPlan((Trigger(cron="0 12 * * *"),), **fields)  # type: ignore[arg-type]


async def put(rig: Rig, name: str, plan: TimingPlan, next_ms: int) -> None:
    command = PutSchedule(name, JobSpec("work"), b"", "", 0, next_ms, plan=plan)
    await rig.proposer.propose(command)


def noon_ms(rig: Rig) -> int:
    """Returns the next noon in UTC."""
    return (rig.clock.now_ms() - DAY_MS // 2) // DAY_MS * DAY_MS + DAY_MS * 3 // 2


def next_of(rig: Rig, name: str) -> int:
    return rig.raft.state.tables.schedules[name].next_nominal_ms


def replanned(rig: Rig) -> list[str]:
    return [c.schedule_id for c in rig.log.commands() if isinstance(c, ReplanSchedule)]


@virtual
async def test_the_first_leader_records_its_library_versions() -> None:
    rig = await leading()
    await asyncio.sleep(1)
    assert rig.raft.state.library_releases == NOW


@virtual
async def test_a_leader_with_equal_releases_computes_nothing() -> None:
    rig = await leading()
    await put(rig, "s", daily(timezone="Europe/Berlin"), noon_ms(rig) + 1)  # as if rules differed
    await asyncio.sleep(1)
    await rig.resign()
    before = len(rig.log.entries)
    await lead(rig, NOW)
    await asyncio.sleep(1)
    assert replanned(rig) == []
    assert len(rig.log.entries) - before == 1  # the entry that opens the epoch


@virtual
async def test_another_tzdata_replans_zones_and_leaves_the_rest_alone() -> None:
    rig = await leading(OLDER)
    wrong_ms = noon_ms(rig) + 7 * HOUR_MS
    await put(rig, "zoned", daily(timezone="Europe/Berlin"), wrong_ms)
    await put(rig, "utc", daily(), wrong_ms)
    await put(rig, "right", daily(timezone="Etc/GMT"), noon_ms(rig))
    await rig.resign()
    await lead(rig, NOW)
    await asyncio.sleep(1)
    assert replanned(rig) == ["zoned"]
    assert next_of(rig, "zoned") in (noon_ms(rig) - HOUR_MS, noon_ms(rig) - 2 * HOUR_MS)
    assert next_of(rig, "utc") == wrong_ms
    assert rig.raft.state.library_releases == NOW


@virtual
async def test_another_croniter_replans_expressions() -> None:
    rig = await leading("tzdata 2026.2, croniter 6.0.0")
    await put(rig, "cron", daily(), noon_ms(rig) + HOUR_MS)
    every = TimingPlan((Trigger(every_ms=HOUR_MS, anchor_ms=noon_ms(rig) % HOUR_MS + 5),))
    await put(rig, "every", every, noon_ms(rig))
    await rig.resign()
    await lead(rig, NOW)
    await asyncio.sleep(1)
    assert replanned(rig) == ["cron"]
    assert next_of(rig, "cron") == noon_ms(rig)


@virtual
async def test_a_calendar_that_changes_moves_the_schedules_that_use_it() -> None:
    rig = await leading()
    await rig.proposer.propose(PutCalendar("de", [], []))
    plan = daily(calendars=("de",), on_holiday="skip")
    await put(rig, "with", plan, noon_ms(rig))
    await put(rig, "without", daily(), noon_ms(rig) + 1)
    today = noon_ms(rig) // DAY_MS
    await rig.proposer.propose(PutCalendar("de", [today], ["feast"]))
    await asyncio.sleep(RECHECK_S + 5)
    assert replanned(rig) == ["with"]
    assert next_of(rig, "with") == noon_ms(rig) + DAY_MS
    await rig.proposer.propose(PutCalendar("de", [], []))
    await asyncio.sleep(RECHECK_S + 5)
    assert next_of(rig, "with") == noon_ms(rig)


@virtual
async def test_a_calendar_that_is_gone_is_forgotten() -> None:
    """A new calendar with the same name could reach the version that old plans were based on."""
    rig = await leading()
    await rig.proposer.propose(PutCalendar("de", [], []))
    await asyncio.sleep(1)
    assert rig.raft.state.library_releases == f"{NOW}; calendars de:1"
    await rig.proposer.propose(DeleteCalendar("de"))
    await asyncio.sleep(1)
    assert rig.raft.state.library_releases == NOW


@virtual
async def test_a_schedule_planned_with_an_outdated_calendar_is_fixed_by_the_recheck() -> None:
    rig = await leading()
    await rig.proposer.propose(PutCalendar("de", [], []))
    plan = daily(calendars=("de",), on_holiday="skip")
    await put(rig, "early", plan, noon_ms(rig))
    today = noon_ms(rig) // DAY_MS
    await rig.proposer.propose(PutCalendar("de", [today], ["feast"]))
    await asyncio.sleep(1)
    await put(rig, "late", plan, noon_ms(rig))
    await asyncio.sleep(RECHECK_S + 5)
    assert next_of(rig, "late") == noon_ms(rig) + DAY_MS


@virtual
async def test_the_next_leader_finishes_an_interrupted_replanning() -> None:
    rig = await leading(OLDER)
    for number in range(50):
        await put(rig, f"s{number}", daily(timezone="Etc/GMT"), noon_ms(rig) + HOUR_MS)
    await rig.resign()
    await lead(rig, NOW)
    rig.log.held = True
    await asyncio.sleep(0.5)
    rig.log.lose(committed=False)
    await rig.resign()
    rig.log.held = False
    await lead(rig, NOW)
    await asyncio.sleep(3)
    assert all(next_of(rig, f"s{number}") == noon_ms(rig) for number in range(50))
    assert len(set(replanned(rig))) == 50
    assert [c for c in rig.log.commands() if isinstance(c, SetReleases)][-1].releases == NOW


@virtual
async def test_a_schedule_that_is_due_is_launched_first() -> None:
    rig = Rig()
    await rig.lead([Timekeeper(rig.raft, rig.proposer, rig.clock)])
    await rig.proposer.propose(SetReleases(OLDER))
    due_ms = rig.clock.now_ms() + 500
    await put(rig, "s", daily(timezone="Etc/GMT"), due_ms)
    await asyncio.sleep(1)
    await rig.resign()
    await lead(rig, NOW)
    await asyncio.sleep(3)
    jobs = rig.raft.state.tables.jobs.values()
    assert [job.extra.nominal_ms for job in jobs if job.extra] == [due_ms]
    assert next_of(rig, "s") == noon_ms(rig)
    assert rig.raft.state.library_releases == NOW


@virtual
async def test_an_upgrade_corrects_the_next_run_of_a_wrapping_range() -> None:
    """Releases that had no version of the cron rules planned `23-7/2` at even hours."""
    rig = await leading(TIMING_VERSIONS.partition(", cron-rules")[0])
    plan = TimingPlan((Trigger(cron="0 23-7/2 * * *"),))
    await put(rig, "night", plan, noon_ms(rig) + 14 * HOUR_MS)
    await rig.resign()
    await lead(rig, TIMING_VERSIONS)
    await asyncio.sleep(1)
    assert replanned(rig) == ["night"]
    assert next_of(rig, "night") // HOUR_MS % 24 in (23, 1, 3, 5, 7)


@virtual
async def test_a_schedule_returns_to_its_next_run_when_the_time_is_set_back() -> None:
    rig = await leading()
    right_ms = noon_ms(rig)
    await put(rig, "s", daily(catchup="skip"), right_ms)
    rig.clock.jump(10 * DAY_MS)
    await asyncio.sleep(2)
    assert next_of(rig, "s") == right_ms + 10 * DAY_MS
    rig.clock.jump(-10 * DAY_MS)
    await rig.proposer.propose(SetTimeBack(rig.clock.now_ms(), rig.raft.state.setbacks))
    await rig.resign()  # A node restarts its actors after a setback.
    await lead(rig, NOW)
    await asyncio.sleep(1)
    assert next_of(rig, "s") == right_ms
    assert not rig.raft.state.needs_replan


@virtual
async def test_a_refused_replanning_is_tried_again() -> None:
    rig = await leading(OLDER)
    await asyncio.sleep(0.1)
    await put(rig, "s", daily(timezone="Etc/UTC"), noon_ms(rig) + HOUR_MS)
    await rig.resign()
    await lead(rig, "tzdata 2026.1, croniter 8.0.0")
    rig.log.refusing = True
    await asyncio.sleep(0.1)
    rig.log.refusing = False
    assert next_of(rig, "s") != noon_ms(rig)
    await asyncio.sleep(1)
    assert next_of(rig, "s") == noon_ms(rig)
