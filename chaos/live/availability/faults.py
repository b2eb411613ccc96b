"""The faults that are measured, with their durations and the cluster setup that they need."""

import asyncio
from dataclasses import dataclass

from chaos.live.faults import STRIKES, Field, Strike, disk, follower, kill, on, pause

SLOW_S = 0.2


@dataclass(frozen=True)
class Ill:
    """A fault. `seconds` is how long it lasts, or how long a process stays down."""

    about: str
    strike: Strike
    seconds: float
    wires: bool = False
    hurt: bool = False  # needs faulty_node.py, which injects disk and clock faults


async def slow_disk(field: Field, seconds: float) -> None:
    with disk.ill(await field.leader(), f"slow {SLOW_S}"):
        await asyncio.sleep(seconds)


ILLS = {
    "leader-kill": Ill("leader: kill -9, back after 0.5 s", STRIKES["kill_leader"], 0.5),
    "leader-pause": Ill("leader: SIGSTOP for 5 s", STRIKES["pause_leader"], 5.0),
    "leader-term": Ill("leader: SIGTERM, back after 0.5 s", STRIKES["restart_leader"], 0.5),
    "leader-cut": Ill("leader: cut off for 3 s", STRIKES["cut_leader_off"], 3.0, wires=True),
    "leader-deaf": Ill(
        "leader: receives nothing for 3 s", STRIKES["cut_leader_deaf"], 3.0, wires=True
    ),
    "leader-mute": Ill(
        "leader: sends nothing for 3 s", STRIKES["cut_leader_mute"], 3.0, wires=True
    ),
    "leader-disk": Ill("leader: each sync takes 0.2 s longer, for 3 s", slow_disk, 3.0, hurt=True),
    "leader-full": Ill("leader: no space for 3 s", STRIKES["disk_full_leader"], 3.0, hurt=True),
    "leader-stuck": Ill(
        "leader: its disk hangs for 3 s", STRIKES["disk_stuck_leader"], 3.0, hurt=True
    ),
    "leader-clock": Ill("leader: clock wrong for 2 s", STRIKES["clock_leader"], 2.0, hurt=True),
    "links-slow": Ill(
        "links between nodes: 50 ms longer for 3 s", STRIKES["slow_wires"], 3.0, wires=True
    ),
    "links-lossy": Ill(
        "links of a node: 15 % lost for 3 s", STRIKES["lossy_wires"], 3.0, wires=True
    ),
    "follower-kill": Ill("follower: kill -9, back after 0.5 s", on(follower, kill.die), 0.5),
    "follower-pause": Ill("follower: SIGSTOP for 2 s", on(follower, pause.sleep), 2.0),
    "worker-kill": Ill(
        "one of two workers: kill -9, back after 0.5 s", STRIKES["worker_killed"], 0.5
    ),
    "worker-stall": Ill("one of two workers: SIGSTOP for 12 s", STRIKES["worker_stalled"], 12.0),
    "journal-rot": Ill("a node's journal: a bit flips", STRIKES["rot_journal"], 0.5),
    "all-kill": Ill("all nodes at once: kill -9, back within 0.5 s", STRIKES["kill_all"], 0.5),
    "rolling-restart": Ill(
        "all nodes restarted, one after the other", STRIKES["rolling_restart"], 0.3
    ),
}
