"""Mutation testing: disables each consensus guard in turn, and runs seeds until one fails.

If no seed fails, the guard is either redundant or not exercised by the simulation.
"""

from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

from chaos.sim.raft.world import ANY, Shape, run_seed
from cluster.consensus.pysyncobj_safety_guards import GUARDS

SECONDS = 12.0
TAILLESS = (("trailing_entries", 0), ("segment_bytes", 1_000), ("snapshot_chunk_bytes", 100))
BY_ORDER = (*TAILLESS, ("snapshot_journal_bytes", 10**9))  # Only scripts take snapshots.
# For each guard, a setup that exercises it, because random faults alone would rarely do so.
SHAPES = {
    "a1_chunk_commit": Shape(
        members=3, spares=0, scripts=("deposed_leader",), settings=(("trailing_entries", 5),)
    ),
    "a2_keep_matching": Shape(members=3, spares=0, scripts=("reconnects",)),
    "a3_no_rewind": Shape(members=3, spares=0, calm=True),
    "a4_ack_term": Shape(members=5, spares=0, scripts=("stalled_acks",)),
    "a5_snapshot_age": Shape(members=3, spares=0, scripts=("late_install",), settings=BY_ORDER),
    "a5_verify_first": Shape(members=3, scripts=("rotten_stream",), settings=TAILLESS),
    "a5_keep_suffix": Shape(members=3, spares=0, scripts=("late_install",), settings=BY_ORDER),
    "a5_ack_index": Shape(members=3, spares=0, scripts=("restarted_rival",), settings=TAILLESS),
    "a6_vote_once": Shape(members=5, spares=0, weather=(0.0, 0.5, 0.0)),
    "a6_members_only": Shape(members=3, spares=2, scripts=("ghosts",)),
    "a7_one_change": Shape(members=3, spares=2, scripts=("two_strangers",)),
    "a7_catch_up": Shape(members=3, spares=1, scripts=("late_comer",)),
    "a7_folder": Shape(members=3, scripts=("lost_disk",)),
    "aba_durable": Shape(members=3, spares=0, scripts=("deposed_leader",)),
    "own_term_commit": Shape(
        members=3, spares=0, scripts=("deposed_leader",), settings=(("append_entries_max", 1),)
    ),
    "b1_settle": Shape(members=3, scripts=("killed_in_write",)),
    "b3_align": Shape(members=3, scripts=("outrun_log",), settings=TAILLESS),
    "b5_refuse_damage": Shape(members=3, scripts=("rotten_snapshots",), settings=TAILLESS),
    "b7_checksums": Shape(members=3, scripts=("rotten_journal",)),
    "b8_full_disk": Shape(members=3, scripts=("full_disk",), settings=TAILLESS),
    "b13_chunk_place": Shape(members=3, scripts=("torn_stream",), weather=(0.01, 0.3, 1.0)),
    "outbox_epoch": Shape(members=3, spares=0, scripts=("reconnects",)),
    "old_connection": Shape(members=3, spares=0, scripts=("reconnects",)),
    "c1_total_apply": Shape(scripts=("poisoned_entry",)),
    "c2_stickiness": Shape(
        members=5, spares=0, scripts=("half_deaf",), settings=(("uncommitted_entries_max", 30),)
    ),
    "c2_check_quorum": Shape(members=3, calm=True, scripts=("mute_leader",)),
    "c2_rearm": Shape(members=3, spares=0, scripts=("mute_leader",)),
    "c3_higher_term": Shape(members=5, spares=0, scripts=("split_term",)),
    "c3_adopt_term": Shape(members=5, spares=0, scripts=("split_term",)),
    "c4_install_alive": Shape(members=3, spares=0, calm=True, scripts=("quorum_installs",)),
    "c5_keep_transfer": Shape(members=3, scripts=("long_transfer",), settings=TAILLESS),
    "c6_deadline": Shape(members=3, spares=0, calm=True, scripts=("hung_majority",)),
    "c7_whole_term": Shape(
        members=3, spares=0, scripts=("deposed_leader",), settings=(("trailing_entries", 1_000),)
    ),
    "c11_transfer_waits": Shape(members=3, spares=0, calm=True, scripts=("busy_transfer",)),
    "apply_slice": Shape(members=3, scripts=("long_backlog",)),
    "flow_window": Shape(members=3, scripts=("slow_follower",)),
    "disk_stall": Shape(members=3, spares=0, calm=True, scripts=("hung_disk",)),
    "disconnect_hint": Shape(members=3, spares=0, calm=True, scripts=("plain_death",)),
}
CHUNK = 4


@dataclass(frozen=True)
class Caught:
    """The result for one guard. `seeds` is the number of seeds needed, or 0 if none failed."""

    guard: str
    seeds: int
    failure: str


def _fails(guard: str, seed: int) -> str:
    shape = SHAPES.get(guard, ANY)
    failures = run_seed(seed, SECONDS, frozenset({guard}), shape=shape).failures
    return failures[0] if failures else ""


def hunt(guard: str, first: int, seeds: int, processes: int = 1) -> Caught:
    """Runs seeds in order until one fails with the guard switched off."""
    if processes <= 1:
        for seed in range(first, first + seeds):
            if failure := _fails(guard, seed):
                return Caught(guard, seed - first + 1, failure)
        return Caught(guard, 0, "")
    with ProcessPoolExecutor(processes) as pool:
        step = processes * CHUNK
        for begin in range(first, first + seeds, step):
            some = range(begin, min(begin + step, first + seeds))
            for seed, failure in zip(
                some, pool.map(_fails, [guard] * len(some), some), strict=True
            ):
                if failure:
                    return Caught(guard, seed - first + 1, failure)
    return Caught(guard, 0, "")


def report(guards: list[str], first: int, seeds: int, processes: int) -> int:
    """Print a table of results, and return 1 if a disabled guard went undetected."""
    missed = 0
    print("| guard | caught by seed | first complaint |\n|---|---|---|")
    for guard in guards or sorted(GUARDS):
        caught = hunt(guard, first, seeds, processes)
        missed += not caught.seeds
        number = str(caught.seeds) if caught.seeds else f"not within {seeds}"
        complaint = caught.failure.partition("\n")[0]
        print(f"| {guard} | {number} | {complaint[:110]} |", flush=True)
    return 1 if missed else 0
