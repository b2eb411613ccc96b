"""Faults that pause processes with SIGSTOP, so that they go silent but keep their connections."""

import asyncio
import signal

from chaos.live.faults.kill import die
from chaos.live.faults.targets import Field
from chaos.live.processes import Child

FLAP_S = (0.4, 1.2)  # around the election timeout


async def sleep(_: Field, seconds: float, *victims: Child) -> None:
    """Pauses the victims. After a long pause, a worker has results of reassigned jobs."""
    for victim in victims:
        victim.signal(signal.SIGSTOP)
    try:
        await asyncio.sleep(seconds)
    finally:
        for victim in victims:
            victim.signal(signal.SIGCONT)


async def flapping(field: Field, seconds: float) -> None:
    """Repeatedly pauses the current leader for about an election timeout."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + seconds
    while loop.time() < until_s:
        await sleep(field, field.rng.uniform(*FLAP_S), await field.leader())


async def and_kill(field: Field, seconds: float) -> None:
    """Pauses the leader, kills and restarts its successor, and then resumes the old leader."""
    old = await field.leader()
    old.signal(signal.SIGSTOP)
    try:
        await die(field, seconds, await field.cluster.leader(but=old))
    finally:
        old.signal(signal.SIGCONT)
