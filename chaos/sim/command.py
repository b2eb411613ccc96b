"""`python -m chaos.sim --seeds 200` runs the worlds `raft` and `jobs`, and lists failing seeds.

`python -m chaos.sim --world raft --seed 7` prints every event of one run. `mutations` disables each
consensus guard in turn and reports how many seeds it takes to detect that.
"""

import argparse
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from itertools import count, islice

from chaos.sim import mutations
from chaos.sim.fast_paths import PATHS, counting, twin_for_each_node
from chaos.sim.raft.regions import run_seed as run_regions
from chaos.sim.raft.world import Shape
from chaos.sim.raft.world import run_seed as run_raft
from chaos.sim.schedules import few, many
from chaos.sim.splits.failover import FailoverWorld
from chaos.sim.splits.world import World
from chaos.sim.splits.world import run_seed as run_splits
from chaos.sim.world import run_seed as run_jobs

WORLDS = {  # What each world checks.
    "raft": "consensus with its journal, snapshots, reads and members, on disks and networks that"
    " fail: is anything acknowledged lost, or different between nodes? Does the cluster recover?",
    "regions": "consensus in two regions, with switchovers, failovers and partitions: does only one"
    " generation acknowledge writes under a lease, do fencing tokens only grow, and is every lost"
    " write reported?",
    "splits": "whole nodes, workers and clients while a cell is split, with crashes and partitions"
    " at every step: does exactly one cell own each tenant, does every acknowledged job complete"
    " once, and does the split finish or leave nothing behind?",
    "jobs": "the whole scheduler, on an ideal log: does each job keep its guarantees when"
    " leaders and workers fail?",
    "times": "jobs with a thousand schedules and no workers: is every occurrence launched once, or"
    " recorded once as omitted?",
    "rollout": "jobs with nodes of two releases, upgraded and downgraded: does a node meet data"
    " that its release cannot read?",
    "clocks": "jobs where all clocks jump together and return: do schedules keep firing, and does"
    " nothing run twice?",
    "flows": "jobs with workflows, dependent jobs and locks: does every workflow end as defined,"
    " and is no job created twice? Do two holders of a lock ever run at once, or does a"
    " compensation overlap a step?",
    "limits": "jobs with keys and resources, whose limits and breakers change: is a limit exceeded"
    " on the workers, a resource assigned twice, or a slot leaked?",
    "batches": "tasks that handle many jobs in one call: does each get its own result, and no"
    " needless second call?",
    "undo": "bulk cancellations that are undone while leaders die: does each job run as"
    " if nobody had cancelled it?",
}
# The other worlds have `BothWays`, except `raft`, which has no twin.
TWIN_PER_NODE = ("regions", "splits", "rollout")
CHUNK_SEEDS = 8  # Seeds per process in each round.
TIMES_FACTOR = 60  # The schedules of `times` are realistic, so it runs for hours, not minutes.


@dataclass(frozen=True)
class Told:
    """The printable results of one run of any world."""

    world: str
    seed: int
    failures: list[str]
    summary: str
    tail: list[str]
    launched: int = 0  # Occurrences of schedules that ran.
    recorded: int = 0  # Occurrences that were recorded as not run.
    moments: Sequence[str] = ()  # Stages of workflows and locks at which leaders were killed.
    taken: Counter[str] = field(default_factory=Counter)  # how often each fast path was taken
    fast_paths: str = "on"
    counts: Counter[str] = field(default_factory=Counter)  # Summed over all seeds, and printed.


def tell(world: str, seed: int, options: argparse.Namespace, echo: bool = False) -> Told:
    """Run a seed with fast paths on, off or both. Return the first run that fails, or the first."""
    runs = []
    for way in ("on", "off") if options.fast_paths == "both" else (options.fast_paths,):
        taken, differences = Counter[str](), list[str]()
        twins = twin_for_each_node(differences.append) if world in TWIN_PER_NODE else nullcontext()
        with counting(taken), twins:
            run = _run(world, seed, options, echo, way == "on")
        failures = differences[:1] + run.failures
        if way == "off" and taken:
            failures.append(f"fast paths are off, but these were taken: {', '.join(taken)}")
        runs.append(replace(run, failures=failures, taken=taken, fast_paths=way))
        if failures:
            return runs[-1]
    return runs[0]


def _run(world: str, seed: int, options: argparse.Namespace, echo: bool, fast_paths: bool) -> Told:
    if world == "raft":
        shape = Shape(settings=(("fast_paths", fast_paths),))
        raft = run_raft(seed, options.seconds, frozenset(options.disable), echo, shape)
        summary = (
            f"trace {raft.digest}, {raft.entries} entries, {raft.leaders} leaders,"
            f" {raft.acknowledged} acknowledged, {raft.reads} reads"
        )
        return Told(world, seed, raft.failures, summary, raft.tail)
    if world == "regions":
        run = run_regions(seed, options.seconds / 4, echo, fast_paths)
        summary = f"trace {run.digest}, {run.acknowledged} acknowledged, {run.counters}"
        return Told(world, seed, run.failures, summary, run.tail)
    if world == "splits":
        split = run_splits(seed, echo, fast_paths, FailoverWorld if options.failover else World)
        summary = f"trace {split.digest}, {split.outcome}, {split.acknowledged} acknowledged"
        counts = Counter({f"splits {split.outcome}": 1, "acknowledged jobs": split.acknowledged})
        counts.update(split.counts)
        counts.update(f"{fault} at {step}" for step, fault in split.struck)
        return Told(world, seed, split.failures, summary, split.tail, counts=counts)
    minutes = options.minutes * (TIMES_FACTOR if world == "times" else 1)
    stage = many if world == "times" else few
    rolls = world == "rollout"
    jobs = run_jobs(
        seed,
        minutes,
        options.nodes,
        options.clients,
        echo,
        stage,
        rolls,
        world == "clocks",
        world == "flows",
        world == "limits",
        world == "batches",
        world == "undo",
        fast_paths,
    )
    summary = (
        f"trace {jobs.digest}, {jobs.entries} entries, {jobs.elections} elections,"
        f" {jobs.jobs} submissions, {jobs.launched} occurrences ran, {jobs.recorded} did not"
    )
    if rolls:
        summary += ", {} changes of release, {} refused".format(*jobs.releases)
    return Told(
        world, seed, jobs.failures, summary, jobs.tail, jobs.launched, jobs.recorded, jobs.moments
    )


def _told_worlds() -> Iterator[str]:
    yield "worlds:"
    for name, question in WORLDS.items():
        yield textwrap.fill(
            f"{name:8}{question}", 100, initial_indent="  ", subsequent_indent=" " * 10
        )


def options_of(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.sim",
        description=__doc__,
        epilog="\n".join(_told_worlds()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("command", nargs="?", choices=("run", "mutations"), default="run")
    parser.add_argument("--world", choices=(*WORLDS, "both"), default="both")
    parser.add_argument("--seed", type=int, help="run only this seed, and print every event")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds (200)")
    parser.add_argument("--first", type=int, default=1, help="the first seed (1)")
    parser.add_argument("--jobs", type=int, default=1, help="parallel processes (1)")
    parser.add_argument("--tail", type=int, default=0, help="print the last N events of a failure")
    parser.add_argument(
        "--fast-paths",
        choices=("on", "off", "both"),
        help="default: both, or on with --seed",
    )
    parser.add_argument(
        "--failover",
        action="store_true",
        help="splits: a cell fails over, its old disks are emptied, and it is recovered twice",
    )
    raft = parser.add_argument_group("raft: real consensus and state machine on simulated disks")
    raft.add_argument("--seconds", type=float, default=12.0, help="virtual seconds of faults (12)")
    raft.add_argument("--disable", action="append", default=[], help="disable a consensus guard")
    jobs = parser.add_argument_group(
        "jobs and all others: scheduler, workers and clients on an ideal log"
    )
    jobs.add_argument(
        "--occurrences", type=int, default=0, help="run until this many schedule occurrences"
    )
    jobs.add_argument("--minutes", type=float, default=2.0, help="virtual minutes of faults (2)")
    jobs.add_argument("--nodes", type=int, default=3, help="members of the cluster (3)")
    jobs.add_argument("--clients", type=int, default=3, help="concurrent clients (3)")
    options = parser.parse_args(arguments)
    options.fast_paths = options.fast_paths or ("both" if options.seed is None else "on")
    return options


def main() -> int:
    options = options_of(sys.argv[1:])
    if options.command == "mutations":
        return mutations.report(options.disable, options.first, options.seeds, options.jobs)
    worlds = ("raft", "jobs") if options.world == "both" else (options.world,)
    if options.seed is not None:
        told = tell(worlds[0], options.seed, options, echo=True)
        print(f"seed {told.seed}: {told.summary}")
        print("\n".join(f"FAILED {failure}" for failure in told.failures) or "good")
        return 1 if told.failures else 0
    return max(run_world(world, options) for world in worlds)


def run_world(world: str, options: argparse.Namespace) -> int:
    started_s = time.perf_counter()
    failed = seeds = launched = recorded = 0
    moments, taken, counts = Counter[str](), Counter[str](), Counter[str]()
    for told in tell_all(world, options):
        seeds += 1
        launched += told.launched
        recorded += told.recorded
        moments.update(told.moments)
        taken.update(told.taken)
        counts.update(told.counts)
        if told.failures:
            failed += 1
            _describe(told, options)
        elif options.seeds == 1:
            print(f"{world} seed {told.seed}: good, {told.summary}")
        if 0 < options.occurrences <= launched + recorded:
            break
    if moments:
        print("leaders died at", ", ".join(f"{name} ({n})" for name, n in sorted(moments.items())))
    if counts:
        print(", ".join(f"{name} ({n})" for name, n in sorted(counts.items())))
    for path, cases in PATHS.items() if taken else ():
        print(f"fast path {path}:", ", ".join(f"{name} ({taken[name]})" for name in cases))
    seconds = time.perf_counter() - started_s
    seen = f", {launched:,} occurrences ran, {recorded:,} were written down" if launched else ""
    print(f"{world}: {seeds} seeds in {seconds:.0f} s{seen}, {failed} failed", flush=True)
    return 1 if failed else 0


def tell_all(world: str, options: argparse.Namespace) -> Iterator[Told]:
    """Yield the runs in seed order. With `--occurrences`, the caller decides when to stop."""
    last = None if options.occurrences else options.first + options.seeds
    seeds = count(options.first) if last is None else iter(range(options.first, last))
    if options.jobs <= 1:
        for seed in seeds:
            yield tell(world, seed, options)
        return
    with ProcessPoolExecutor(options.jobs) as pool:
        work: Callable[..., Iterator[Told]] = pool.map
        while some := list(islice(seeds, CHUNK_SEEDS * options.jobs)):
            yield from work(tell, [world] * len(some), some, [options] * len(some))


def _describe(told: Told, options: argparse.Namespace) -> None:
    for line in told.tail[-options.tail :] if options.tail else ():
        print(f"    {line}")
    print(f"{told.world} seed {told.seed} FAILED: {'; '.join(told.failures[:3])}")
    if told.world in ("raft", "regions"):
        more = f"--seconds {options.seconds}"
        more += "".join(f" --disable {guard}" for guard in options.disable)
    elif told.world == "splits":
        more = "--failover" * options.failover
    else:
        more = f"--minutes {options.minutes} --nodes {options.nodes} --clients {options.clients}"
    more += " --fast-paths off" * (told.fast_paths == "off")
    print(
        f"  replay: python -m chaos.sim --world {told.world} --seed {told.seed} {more}", flush=True
    )
