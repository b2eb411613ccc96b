"""The fault schedules that a round can follow, by name."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from chaos.live.faults import STRIKES, Field
from chaos.live.faults.clock import shift
from chaos.live.outbox.faulty_quorate import STEPS
from chaos.live.outbox.relays import Relays
from chaos.live.outbox.world import Course, World

OUTAGE_S = 3.0  # the longest outage of nodes
OF_NODES = ("kill_leader", "kill_leader", "kill_one", "kill_all", "pause_leader", "restart_leader")
OF_DATABASE = OF_RELAYS = 3
HOUR_S, WEEK_S = 3_600, 7 * 86_400
LAST_S = 2.0  # how long applications write before and during an outage
LEAVING = ("claimed", "submitted", "deleting")
Fault = Callable[[], Awaitable[None]]


async def calm(world: World, relays: Relays) -> None:
    """Injects no faults, to measure the latency from commit to cluster."""
    await world.until_done()


async def storm(world: World, relays: Relays) -> None:
    """Spreads faults of all kinds evenly over the transactions, in shuffled order."""
    faults: list[Fault] = []
    for number in range(world.size.faults):
        await world.until_done(number / world.size.faults)
        if not world.is_busy():
            break
        if not faults:
            faults = _all(world, relays)
            world.rng.shuffle(faults)
        await faults.pop()()
    await world.until_done()


def _all(world: World, relays: Relays) -> list[Fault]:
    field = Field(world.cluster, world.rng)

    async def order(what: str, step: str) -> None:
        relays.order(what, step)

    async def strike_relay() -> None:
        relays.strike()

    async def strike_nodes(name: str) -> None:
        await STRIKES[name](field, world.rng.uniform(0, OUTAGE_S))
        world.strikes[name] += 1

    async def strike_database() -> None:
        world.strikes[await world.shop.strike(world.rng)] += 1

    faults: list[Fault] = [
        partial(order, what, step) for step in STEPS for what in ("kill", "stop")
    ]
    faults += [partial(strike_nodes, name) for name in OF_NODES]
    return faults + [strike_database] * OF_DATABASE + [strike_relay] * OF_RELAYS


async def relays_die(world: World, relays: Relays) -> None:
    """Only kills relays, at the steps where they leave a claimed batch behind. Every batch passes
    these steps, so each kill happens."""
    for step in LEAVING:
        relays.order("kill", step)
    await world.until_done()
    await world.cluster.until(relays.have_obeyed, "relays to die")


async def absences(world: World, relays: Relays) -> None:
    """Takes the cluster down for an hour. Then all relays die, some with jobs already submitted,
    and everything is down for a week. Time passes by shifting clocks and ageing the outbox's rows.
    """
    await asyncio.sleep(LAST_S)
    await _away(world, HOUR_S)
    relays.stay_dead()
    for step in LEAVING:
        relays.order("kill", step)
    await world.until_done()
    await relays.all_dead()
    await _away(world, HOUR_S + WEEK_S)
    relays.revive()


async def _away(world: World, off_s: int) -> None:
    """Kills all nodes, and restarts them with their clocks `off_s` ahead."""
    passed_s = off_s if off_s == HOUR_S else off_s - HOUR_S
    await world.cluster.kill_all_nodes()
    world.shop.grow_older(passed_s)
    for node in world.cluster.nodes:
        shift(node, off_s * 1000)
    await asyncio.sleep(LAST_S)
    await world.cluster.start_nodes()
    world.strikes[f"away for {passed_s // HOUR_S} h"] += 1


COURSES: dict[str, Course] = {
    "storm": storm,
    "calm": calm,
    "relays": relays_die,
    "absences": absences,
}
