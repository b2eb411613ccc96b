"""The scenarios. Each returns its measurements, and raises AssertionError if a promise is broken.

Times are returned and not asserted, because they depend on the machine. `LIMITS` has their goals.
"""

import asyncio
import shlex
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from statistics import median
from typing import Any

from chaos.live.processes import NodeChild
from chaos.live.regions.world import CommandError, World
from quorate.contrib.drill.submit_and_sample_jobs import statuses

Figures = dict[str, float]
LIMITS = {"switchover_pause_s": 3.0, "resumed_after_s": 30.0}
FIRST_NEW_ID = 10**10
FIRST_NEW_ATTEMPT = 1_000


async def check_nothing_is_missing(world: World, reports: Sequence[dict[str, Any]] = ()) -> Figures:
    """Every acknowledged job is in the cluster or in a report of `cluster lost`. Every job has run,
    or waits in the parked queue with its decrypted payload."""
    await world.end_load()
    assert not world.refusals, f"submissions failed: {world.refusals[:3]}"
    ids = [ack.job_id for ack in world.acks if ack.job_id]
    assert len(set(ids)) == len(ids), "a job id was issued twice"
    reported = {job["job_id"] for report in reports for job in report["jobs"]}
    missing = set(ids)

    async def are_known() -> bool:
        missing.difference_update(await statuses(world.client, sorted(missing)))
        return missing <= reported

    wanted = {ack.label for ack in world.acks}

    async def have_run() -> bool:
        wanted.difference_update(start.label for start in world.starts())
        return all(label.startswith("parked") for label in wanted)

    with suppress(TimeoutError):
        await world.until("the acknowledged jobs", are_known)
        await world.until("the jobs to run", have_run)
    assert missing <= reported, f"jobs are lost, and not reported: {sorted(missing - reported)[:9]}"
    cursor = None
    while True:
        page = await world.client.jobs.list(queue="parked", limit=500, cursor=cursor)
        wanted.difference_update(job.payload for job in page.items)
        if (cursor := page.next_cursor) is None:
            break
    assert not wanted, f"jobs neither ran nor are pending: {sorted(wanted)[:9]}"
    for node in world.nodes:
        assert "backups of another cluster" not in node.log_text(), f"{node.name} takes no backups"
    return {"acknowledged": len(world.acks), "returned_by_lost": len(reported.intersection(ids))}


def _latency_ms(world: World, since: float, until: float) -> float:
    acks = [ack for ack in world.acks if ack.job_id and since <= ack.sent_at < until]
    return 1000 * median(ack.at - ack.sent_at for ack in acks)


async def cut_link(world: World, seconds: float) -> Figures:
    """1. Cut the link. Commits are as fast as before, the lag grows, and the standby catches up."""
    began = time.monotonic()
    await asyncio.sleep(5)
    world.network.cut()
    cut_at = time.monotonic()
    await asyncio.sleep(seconds)
    view = await world.command("cluster", "status", "--nodes", world.of("eu")[0].url)
    assert sum("s behind" in text for text in view["warnings"]) == 3, view["warnings"]
    lag_s = max(member["lag_seconds"] or 0 for member in view["members"])
    assert lag_s > seconds / 2, view["members"]
    world.network.heal()
    healed_at = time.monotonic()
    await world.until_whole()
    return {
        "latency_before_ms": _latency_ms(world, began, cut_at),
        "latency_while_cut_ms": _latency_ms(world, cut_at, healed_at),
        "lag_s": lag_s,
        "caught_up_after_s": time.monotonic() - healed_at,
        **await check_nothing_is_missing(world),
    }


async def _switch_over(world: World, region: str, *, kills_leader: bool) -> None:
    switching = asyncio.create_task(world.insist("cluster", "switchover", "--to", region))
    if kills_leader:

        async def is_midway() -> bool:
            members = (await world.status())["members"]
            has_vote = any(m["standing"] == "voter" for m in members if m["region"] == region)
            return has_vote or switching.done()

        await world.until("the first promotion", is_midway)
        leader = await world.leader()
        await leader.kill()
        await asyncio.sleep(2)
        await leader.start()
    assert (await switching)["primary"] == region
    await world.until_whole()


async def switchover(world: World, seconds: float) -> Figures:
    """2. Switch over and back, and kill the leader midway. Nothing is lost or interrupted."""
    release = world.folder / "release"
    long_job = await world.client.submit("hold", str(release))
    sleeper = await world.client.submit("nap", 15)
    await asyncio.sleep(3)
    began = time.monotonic()
    await _switch_over(world, "us", kills_leader=False)
    await _switch_over(world, "eu", kills_leader=False)
    planned_s, began = world.longest_pause_s(began), time.monotonic()
    await _switch_over(world, "us", kills_leader=True)
    await _switch_over(world, "eu", kills_leader=True)
    release.touch()
    assert await long_job.result() == 1, "the long job was interrupted"
    assert await sleeper.result() == "rested"
    pauses = {"undisturbed_pause_s": planned_s, "switchover_pause_s": world.longest_pause_s(began)}
    return pauses | await check_nothing_is_missing(world)


async def _until_jobs_run(world: World, since: float) -> float:
    """Wait until a job that was submitted after `since` has started, and return the time taken."""

    def first() -> float | None:
        labels = {ack.label for ack in world.acks if ack.sent_at > since}
        return min((s.at for s in world.starts() if s.label in labels), default=None)

    async def has_run() -> bool:
        return first() is not None

    await world.until("jobs to run again", has_run)
    return (first() or since) - since


async def _lose_region(world: World, region: str, unreplicated_s: float) -> None:
    world.network.cut()
    await asyncio.sleep(unreplicated_s)
    await world.kill(world.of(region))
    world.network.heal()


async def failover(world: World, seconds: float) -> Figures:
    """3. Kill the primary. Work resumes without restarts, and `cluster lost` returns the rest."""
    sleeper = await world.client.submit("nap", 15)
    await asyncio.sleep(3)
    await _expect_refusal(world, "the primary still answers", "failover", "--to", "us")
    await _lose_region(world, "eu", 2.0)
    began = time.monotonic()
    await world.command("cluster", "failover", "--to", "us")
    figures = {"command_s": time.monotonic() - began}
    figures["resumed_after_s"] = await _until_jobs_run(world, began)
    report = await world.recover("eu")
    assert await sleeper.result() == "rested"
    await _switch_over(world, "eu", kills_leader=False)
    figures |= await check_nothing_is_missing(world, [report])
    assert figures["returned_by_lost"], "the scenario lost nothing, so it proves nothing"
    assert any((world.folder / "backups").glob("*-g1/*.tar")), "generation 1 has no backup"
    return figures


async def _expect_refusal(world: World, reason: str, *words: str) -> None:
    try:
        await world.command("cluster", *words)
    except CommandError as error:
        if reason in str(error):
            return
        raise
    raise AssertionError(f"{' '.join(words)} was not refused")


async def lease(world: World, seconds: float) -> Figures:
    """4. Partition under a lease of 5 s, and fail over. The regions never dispatch together."""
    await world.command("cluster", "lease", "5s")
    await asyncio.sleep(3)
    world.network.cut()
    began = time.monotonic()
    await world.command("cluster", "failover", "--to", "us")
    done_at = time.monotonic()
    resumed_s = done_at - began + await _until_jobs_run(world, done_at)
    await asyncio.sleep(3)
    world.network.heal()
    report = await world.recover("eu")
    old, new = list[float](), list[float]()
    for start in world.starts():
        is_new = int(start.job_id) > FIRST_NEW_ID or start.attempt > FIRST_NEW_ATTEMPT
        (new if is_new else old).append(start.at)
    assert max(old) < min(new), f"both regions started jobs for {max(old) - min(new):.2f} s"
    figures = {"old_stopped_after_s": max(old) - began, "new_began_after_s": min(new) - began}
    return (
        figures | {"resumed_after_s": resumed_s} | await check_nothing_is_missing(world, [report])
    )


async def _fail_over(world: World, region: str, victim: NodeChild | None = None) -> None:
    """Fail over, and repeat the command if it does not finish. `victim` is killed as soon as a
    member of the region has begun the founding."""
    logs = [_log_from_now(world, node) for node in world.of(region)]
    command = asyncio.create_task(world.insist("cluster", "failover", "--to", region))
    if victim is not None:
        while not command.done():
            if any(b"founding generation" in news() for news in logs):
                break
            await asyncio.sleep(0.005)
        victim.signal(signal.SIGKILL)
        await victim.wait()
    try:
        await command
    except CommandError:
        if victim is None:
            raise
        world.repeated_commands += 1
        with suppress(CommandError):  # The others may have finished it by themselves.
            await world.insist("cluster", "failover", "--to", region)

    async def has_moved() -> bool:
        return bool((await world.status())["regions"]["primary"] == region)

    await world.until(f"{region} to lead", has_moved)
    if victim is not None:
        await world.bring_back(victim)


def _log_from_now(world: World, node: NodeChild) -> Callable[[], bytes]:
    """Return a function that reads what the node logs after this call."""
    path = world.folder / f"{node.name}.log"
    start = path.stat().st_size

    def read() -> bytes:
        with path.open("rb") as file:
            file.seek(start)
            return file.read()

    return read


async def _token(world: World, owner: str) -> int:
    return (await world.client.locks.acquire(owner, owner, ttl=600)).fence


async def twice(world: World, seconds: float) -> Figures:
    """5. Kill a learner during the founding, and fail over twice. Tokens only grow, and encrypted
    payloads stay readable."""
    tokens, reports = [await _token(world, "first")], []
    for old, new in (("eu", "us"), ("us", "eu")):
        await asyncio.sleep(2)
        world.network.cut()
        tokens.append(await _token(world, f"unreplicated-{old}"))
        await _lose_region(world, old, 0.5)
        # With equal logs, the member with the highest id is the founder.
        await _fail_over(world, new, max(world.of(new), key=lambda node: node.node_id))
        tokens.append(await _token(world, f"after-{old}"))
        reports.append(await world.recover(old))
    assert tokens == sorted(set(tokens)), f"fencing tokens did not grow: {tokens}"
    return await check_nothing_is_missing(world, reports)


async def stretched(world: World, seconds: float) -> Figures:
    """Five voters in three regions. Leadership returns to the preferred region."""

    async def is_home() -> bool:
        return await world.leader() in world.of("eu")

    await world.until("a leader in eu", is_home)
    began = time.monotonic()
    await asyncio.sleep(5)
    figures = {"latency_ms": _latency_ms(world, began, time.monotonic())}
    await _expect_refusal(world, "stretched", "switchover", "--to", "us")
    began = time.monotonic()
    await world.kill(world.of("eu"))
    figures["resumed_after_s"] = await _until_jobs_run(world, began)
    for node in world.of("eu"):
        await node.start()
    began = time.monotonic()
    await world.until("the leader to return to eu", is_home)
    figures["leader_back_after_s"] = time.monotonic() - began
    return figures | await check_nothing_is_missing(world)


async def drills(world: World, seconds: float) -> Figures:
    """Run both drills. The drill's commands only name a node in a file; this process acts on it."""
    await world.end_load()
    orders = world.folder / "orders"
    orders.mkdir()
    program = (
        "import pathlib, sys, time; order = pathlib.Path(sys.argv[1] + sys.argv[2]); order.touch()"
        "\nwhile order.exists(): time.sleep(0.02)"
    )

    async def obey() -> None:
        while True:
            await asyncio.sleep(0.02)
            for order in [*orders.iterdir()]:
                verb, _, node_id = order.name.partition("-")
                node = next(node for node in world.nodes if node.node_id == node_id)
                await (node.kill() if verb == "kill" else world.start_empty(node))
                order.unlink()

    obeying = asyncio.create_task(obey())
    common, commands = ("--to", "us", "--jobs", "50", "--sample", "5"), []
    for verb in ("kill", "start"):
        words = [sys.executable, "-c", program, f"{orders}/{verb}-"]
        commands += [f"--{verb}-command", shlex.join(words)]
    try:
        planned = await world.command("drill", "switchover", *common, "--rto-seconds", "30")
        forced = await world.command("drill", "region-failover", *common, *commands)
    finally:
        obeying.cancel()
    return {
        "switchover_pause_s": planned["rto_seconds"],
        "resumed_after_s": forced["rto_seconds"],
        "rpo_jobs": forced["rpo_jobs"],
        "rpo_s": forced["rpo_seconds"],
    }


def campaign(seed: int) -> Callable[[World, float], Awaitable[Figures]]:
    """Return a scenario of random switchovers, failovers and partitions that lasts `seconds`."""

    async def run(world: World, seconds: float) -> Figures:
        rng, reports, until = Random(seed), [], time.monotonic() + seconds
        primary, standby = "eu", "us"
        figures = dict.fromkeys(("partition", "switchover", "outage", "split"), 0.0)
        tokens = [await _token(world, "first")]
        while time.monotonic() < until:
            fault = rng.choice([*figures])
            figures[fault] += 1
            period = "5s" if fault == "split" else rng.choice(("off", "5s"))
            at = time.strftime("%H:%M:%S")
            print(f"  {at} {fault} with the lease {period}, primary {primary}", flush=True)
            await world.insist("cluster", "lease", period)
            if fault == "partition":
                world.network.cut()
                await asyncio.sleep(rng.uniform(1, 12))
                world.network.heal()
                await world.until_whole()
                continue
            if fault == "switchover":
                await _switch_over(world, standby, kills_leader=rng.random() < 0.5)
            else:
                if fault == "outage":
                    await _lose_region(world, primary, rng.uniform(0, 3))
                else:
                    world.network.cut()
                await _fail_over(world, standby, rng.choice((None, rng.choice(world.of(standby)))))
                world.network.heal()
                reports.append(await world.recover(primary))
            primary, standby = standby, primary
            tokens.append(await _token(world, f"token-{len(tokens)}"))
        assert tokens == sorted(set(tokens)), f"fencing tokens did not grow: {tokens}"
        figures["repeated_commands"] = world.repeated_commands
        figures["replaced_voters"] = world.replaced_voters
        return figures | await check_nothing_is_missing(world, reports)

    return run


SCENARIOS = {
    each.__name__: each
    for each in (cut_link, switchover, failover, lease, twice, stretched, drills)
}
