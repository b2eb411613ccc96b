"""Compares the cost of a job with that in another release: `python -m bench.release_cost FOLDER`.

Both releases run as real processes, with three nodes each, and take turns under the same load. Only
their public interfaces are used, so any release will do. `make release-check` runs this comparison.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from bench.peers import catalogue
from bench.peers.catalogue import ROOT
from bench.peers.cluster import Quorate
from bench.peers.harness import RATE_PER_S, Run
from bench.peers.outcome import check
from bench.peers.processes import CALL_COUNTER, python_calls

ROUNDS = 5
COUNTED_ROUNDS = 3  # Counts vary less than CPU times.

NODE_CALLS = "Python calls of the nodes"
OTHER_CALLS = "Python calls of the worker and the clients"
SYNCS = "syncs of the nodes"
NODE_CPU = "CPU µs of the nodes"
OTHER_CPU = "CPU µs of the worker and the clients"
# The highest accepted ratios to the other release. They leave room for the noise of each measure.
RATIOS_MAX = {NODE_CALLS: 1.1, OTHER_CALLS: 1.1, SYNCS: 1.25, NODE_CPU: 1.25, OTHER_CPU: 1.25}

Costs = dict[str, float]  # of one job, by measure


@dataclass(frozen=True)
class Workload:
    """Single jobs arrive at random moments, and batches as fast as possible. With limits, the
    tenant, the queue and a key of each job have limits that are never reached."""

    name: str
    table: str
    jobs: int  # in each round
    rate: int = 0
    has_limits: bool = False


WORKLOADS = (
    Workload("single jobs", catalogue.LATENCY, 600, RATE_PER_S),
    Workload("single jobs with limits", catalogue.LATENCY, 600, RATE_PER_S, has_limits=True),
    Workload("batches", catalogue.BATCHES, 100_000),
    Workload("batches with limits", catalogue.BATCHES, 50_000, has_limits=True),
)


@dataclass(frozen=True)
class Comparison:
    """One measure of one workload, with a value for each round."""

    workload: str
    measure: str
    other: Sequence[float]
    own: Sequence[float]

    @property
    def ratio(self) -> float:
        return median(own / other for own, other in zip(self.own, self.other, strict=True))

    @property
    def is_regression(self) -> bool:
        return self.ratio > RATIOS_MAX[self.measure]


async def compare(
    other_code: Path, folder: Path, workloads: Sequence[Workload] = WORKLOADS
) -> list[Comparison]:
    """Measures the checkout `other_code` and this one. Raises ValueError unless every job ran
    exactly once."""
    found = []
    for workload in workloads:
        for counts_calls in (True, False):  # Counting the calls distorts the other measures.
            other, own = await _take_turns(workload, (other_code, ROOT), folder, counts_calls)
            found += [
                Comparison(workload.name, name, [c[name] for c in other], [c[name] for c in own])
                for name in own[0]
            ]
    return found


async def _take_turns(
    workload: Workload, checkouts: Sequence[Path], folder: Path, counts_calls: bool
) -> list[list[Costs]]:
    """Returns the costs of each checkout in each round."""
    async with AsyncExitStack() as stack:
        runs = []
        for code in checkouts:
            place = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))
            run = Run(_peer(workload, code, place if counts_calls else None), place)
            stack.push_async_callback(run.stop)
            await run.start()
            await run.load(len(run.clients))  # The clients connect and load their code.
            await run.load(workload.jobs // 2, rate=workload.rate)
            runs.append(run)
        costs: list[list[Costs]] = [[] for _ in runs]
        for _ in range(COUNTED_ROUNDS if counts_calls else ROUNDS):
            for run, rounds in zip(runs, costs, strict=True):
                rounds.append(await (_count_calls if counts_calls else _time)(run, workload))
        for run in runs:
            if faults := check(range(run.submitted), run.ledger.ran()):
                raise ValueError(f"not every job of {run.peer.code} ran exactly once: {faults}")
        return costs


def _peer(workload: Workload, code: Path, calls_folder: Path | None) -> catalogue.Peer:
    (peer,) = catalogue.chosen("quorate", workload.table)
    env = {"PEERS_OPTIONS" if workload.has_limits else "PEERS_NO_LIMITS": "1"}
    if calls_folder is None:
        return replace(peer, code=code, env=env)
    env["PEERS_CALLS"] = str(calls_folder)
    return replace(peer, code=code, env=env, python_path=(CALL_COUNTER,))


async def _time(run: Run, workload: Workload) -> Costs:
    assert isinstance(run.server, Quorate)
    syncs_before = await run.server.syncs()
    node_s, *others_s = (await run.load(workload.jobs, rate=workload.rate)).cpu_s
    return {
        SYNCS: (await run.server.syncs() - syncs_before) / workload.jobs,
        NODE_CPU: node_s / workload.jobs * 1e6,
        OTHER_CPU: sum(others_s) / workload.jobs * 1e6,
    }


async def _count_calls(run: Run, workload: Workload) -> Costs:
    nodes, worker, clients = run.groups()
    groups = {NODE_CALLS: nodes, OTHER_CALLS: worker + clients}
    before = {name: python_calls(run.folder, pids) for name, pids in groups.items()}
    await run.load(workload.jobs, rate=workload.rate)
    return {
        name: (python_calls(run.folder, pids) - before[name]) / workload.jobs
        for name, pids in groups.items()
    }


def table(comparisons: Sequence[Comparison]) -> str:
    lines = ["| workload | per job | other release | this checkout | ratio | |", "|---" * 6 + "|"]
    for each in comparisons:
        verdict = f"**above {RATIOS_MAX[each.measure]}**" if each.is_regression else ""
        figures = f"{median(each.other):.4g} | {median(each.own):.4g} | {each.ratio:.2f}"
        lines.append(f"| {each.workload} | {each.measure} | {figures} | {verdict} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.release_cost", description=__doc__)
    parser.add_argument("folder", type=Path, help="a checkout of the other release")
    other_code = parser.parse_args().folder.resolve()
    if not (other_code / "node.py").is_file():
        parser.error(f"{other_code} is not a checkout of Quorate: it has no node.py")
    comparisons = asyncio.run(compare(other_code, Path(tempfile.gettempdir())))
    print(table(comparisons))
    return int(any(each.is_regression for each in comparisons))


if __name__ == "__main__":
    sys.exit(main())
