"""The parts of the nightly run, and the command that runs them and prints their results.

    python -m tests.lanes.nightly_parts --list
    python -m tests.lanes.nightly_parts                 # all parts
    python -m tests.lanes.nightly_parts quarters rig-2  # these parts
    python -m tests.lanes.nightly_parts recovery        # recovery-1, recovery-2 and so on
    python -m tests.lanes.nightly_parts --release       # the parts that a release must pass

A part that takes longer than 30 minutes is stopped and fails. Give it more shards.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from pathlib import Path

from tests.lanes.results import Results, read_results

ROOT = Path(__file__).parents[2]
LIMIT_S = 30 * 60
CLEAN_UP_S = 60
WAITING_PARTS_PER_JOB = 3
# What `make release-check` runs: the promises to users of the last release, and the comparisons
# with a ledger or a rival that fit into an hour beside them.
RELEASE_PARTS = (
    "released-tests",
    "released-programs",
    "cost",
    "breadth",
    "upgrade",
    "full-cluster",
    "sick-nodes",
    "embedded",
    "payments-1",
)


@dataclass(frozen=True)
class Part:
    name: str
    arguments: Sequence[str]  # They select tests, together with `markers`.
    markers: str = "nightly"
    environment: dict[str, str] = field(default_factory=dict)
    installs: Sequence[str] = ()  # The parts of `.ci/install` that only this part needs.
    runs_alone: bool = False  # It measures CPU time, or needs two cores to end in time.
    mostly_waits: bool = False  # Its tests sleep on the real clock.


@dataclass(frozen=True)
class Outcome:
    part: Part
    verdict: str
    seconds: float
    results: Results


def in_shards(count: int, part: Part) -> list[Part]:
    """Divides a part's tests among `count` parts."""
    return [
        replace(part, name=f"{part.name}-{n}", arguments=[*part.arguments, f"--shard={n}/{count}"])
        for n in range(1, count + 1)
    ]


def files_with_larger_searches() -> list[str]:
    """Returns the test files that try more examples if FULL_SIZE is set."""
    sign = re.compile(r"nightly\.size|nightly import .*size|machine_scripts import")
    return [
        str(file.relative_to(ROOT))
        for file in sorted(ROOT.glob("tests/**/test_*.py"))
        if sign.search(file.read_text(encoding="utf-8"))
    ]


def all_parts() -> list[Part]:
    rig = "tests/chaos/test_production.py"
    inputs = "tests/conformance/test_conformance_inputs.py"
    recovery = "tests/sim/test_recovery_seeds.py"
    same_as_redis = "tests/broker/test_same_as_redis.py"
    quarters = "tests/sim/test_quarters.py"
    scaling = "tests/sim/test_scaling.py"
    long_waits = "tests/sim/test_long_wait_seeds.py"
    full_node = "tests/bench/test_full_node.py"
    durable = "tests/quorate/durable"
    structures = f"{durable}/test_random_structures.py"
    payments = f"{durable}/test_payment_model.py"
    deploys = "tests/quorate/applications/test_deploy_model.py"
    rollouts = "tests/quorate/applications/test_rollout_model.py"
    functions = [durable, "tests/quorate/locks", "tests/quorate/repairs"]
    limits = "tests/quorate/limits"
    same_as_rq = "tests/rivals/same_as_rq"
    released_tests = "tests/releases/test_released_tests.py"
    of_marked_tests = [
        *in_shards(4, Part("rig", [rig, "-k", "through_deploys"])),
        Part("upgrade", [rig, "-k", "an_upgrade"]),
        Part("full-cluster", [rig, "-k", "a_full_cluster"], runs_alone=True),
        Part("sick-nodes", [rig, "-k", "sick_nodes"], runs_alone=True),
        Part("cost", ["tests/releases/test_cost.py"], runs_alone=True),
        Part("breadth", ["tests/releases/test_breadth.py"], runs_alone=True),
        Part("year", [rig, "-k", "for_a_year"], runs_alone=True),
        Part("systemd", ["tests/deployment/test_systemd.py"], installs=["containers"]),
        Part("compose", ["tests/deployment/test_compose.py"], installs=["containers"]),
        Part("panels", ["tests/deployment/test_panels.py"]),
        *in_shards(2, Part("live-regions", ["tests/chaos/test_live_regions.py"])),
        *in_shards(2, Part("live-splits", ["tests/chaos/test_live_splits.py"])),
        Part("embedded", ["tests/chaos/test_production_embedded.py"]),
        *in_shards(4, Part("recovery", [recovery])),
        *in_shards(3, Part("quarters", [quarters])),
        *in_shards(2, Part("scaling", [scaling])),
        Part("long-waits", [long_waits, "tests/chaos/test_live_long_waits.py"]),
        Part("sim", ["tests/sim", *_ignoring([recovery, quarters, scaling, long_waits])]),
        *in_shards(8, Part("inputs", [inputs])),
        Part("conformance", ["tests/conformance", "tests/contract", *_ignoring([inputs])]),
        Part("machine", ["tests/machine"]),
        Part("dispatch", ["tests/actors/dispatch"]),
        Part("api", ["tests/api", "tests/services"]),
        Part("functions", [*functions, *_ignoring([structures, payments])]),
        Part("limits", [limits]),
        Part("structures", [structures]),
        *in_shards(4, Part("payments", [payments])),
        *in_shards(2, Part("deploys", [deploys])),
        Part("rollouts", [rollouts, "-k", "of_rollouts"]),
        Part("promotions", [rollouts, "-k", "of_pipelines"]),
        Part("sdk", ["tests/quorate", *_ignoring([*functions, limits, deploys, rollouts])]),
        Part("celery", ["tests/broker", *_ignoring([same_as_redis])]),
        *in_shards(2, Part("celery-programs", [same_as_redis])),
        Part("rq-tasks", [same_as_rq], installs=["rq"]),
        *in_shards(
            2, Part("rivals", ["tests/rivals", *_ignoring([same_as_rq])], installs=["rivals"])
        ),
        Part(
            "stores",
            ["tests/stores"],
            environment={"PYTHONPATH": f"{ROOT}:{ROOT}/build/stores/site-packages"},
            installs=["stores"],
        ),
        Part("e2e", ["tests/e2e"]),
        *in_shards(3, Part("full-node", [full_node])),
        Part("bench", ["tests/bench", *_ignoring([full_node])]),
        *in_shards(2, Part("airflow", ["tests/docs/airflow_recipes"])),
        Part("released-programs", ["tests/docs/test_released_programs.py"]),
        *in_shards(3, Part("released-tests", [released_tests], mostly_waits=True)),
    ]
    named = {each for part in of_marked_tests for each in part.arguments if each[:6] == "tests/"}
    seeds = ["tests/sim/test_seeds.py", "tests/sim/test_raft_seeds.py"]
    browser_tests = [
        str(file.relative_to(ROOT)) for file in sorted(ROOT.glob("tests/**/test_*_in_browser.py"))
    ]
    return [
        *of_marked_tests,
        Part("rest", ["tests", *_ignoring(sorted(named))]),
        Part("seeds", seeds, "not nightly", {"SEEDS": os.environ.get("SEEDS", "200")}),
        *in_shards(
            3, Part("sizes", files_with_larger_searches(), "not nightly", {"FULL_SIZE": "1"})
        ),
        Part(
            "firefox",
            browser_tests,
            "not nightly",
            {"TEST_BROWSER": "firefox", "PYTHONPATH": str(ROOT / "build/firefox/site-packages")},
            installs=["firefox"],
        ),
    ]


def _ignoring(paths: Iterable[str]) -> list[str]:
    return [f"--ignore={path}" for path in paths]


def chosen(parts: list[Part], names: Sequence[str]) -> list[Part]:
    """Returns the parts with these names. A name without a number stands for all its shards."""

    def names_of(part: Part) -> set[str]:
        stem, _, number = part.name.rpartition("-")
        return {part.name, stem} if number.isdigit() else {part.name}

    if unknown := set(names).difference(*map(names_of, parts)):
        known = " ".join(part.name for part in parts)
        raise ValueError(f"there is no part {min(unknown)!r}. The parts are: {known}")
    return [part for part in parts if not names or not names_of(part).isdisjoint(names)]


def run_part(part: Part, folder: Path, limit_s: float = LIMIT_S) -> Outcome:
    """Runs one part. Its output goes to a file in `folder`."""
    file, log_file = folder / f"{part.name}.json", folder / f"{part.name}.log"
    file.unlink(missing_ok=True)
    options = ["-m", part.markers, f"--results={file}", f"--timeout={limit_s}", "--durations=3"]
    began_s = time.monotonic()
    with log_file.open("w") as log:
        start = partial(subprocess.Popen, cwd=ROOT, stdout=log, stderr=subprocess.STDOUT)
        if part.installs and start([".ci/install", *part.installs]).wait():
            verdict = "NOT INSTALLED"
        else:
            command = [sys.executable, "-m", "pytest", *options, *part.arguments]
            verdict = _verdict_of(start(command, env=os.environ | part.environment), limit_s)
    results = read_results(file) if file.exists() else Results(sys.executable, {})
    if verdict == "passed" and not results.passed:
        verdict = "SKIPPED"
    print(f"{part.name}: {verdict}; its output is in {log_file}", flush=True)
    return Outcome(part, verdict, time.monotonic() - began_s, results)


def run_parts(parts: list[Part], folder: Path, jobs: int) -> list[Outcome]:
    """Runs the parts that must run alone, then `jobs` parts at a time, and last those that wait."""
    busy = [part for part in parts if not (part.runs_alone or part.mostly_waits)]
    waiting = [part for part in parts if part.mostly_waits]
    return [
        *(run_part(part, folder=folder) for part in parts if part.runs_alone),
        *_run_side_by_side(busy, folder, jobs),
        *_run_side_by_side(waiting, folder, jobs * WAITING_PARTS_PER_JOB),
    ]


def _run_side_by_side(parts: list[Part], folder: Path, jobs: int) -> list[Outcome]:
    pool = ThreadPoolExecutor(jobs)
    try:
        return list(pool.map(partial(run_part, folder=folder), parts))
    finally:
        pool.shutdown(cancel_futures=True)  # After Ctrl-C, no further part starts.


def _verdict_of(pytest: subprocess.Popen[bytes], limit_s: float) -> str:
    with suppress(subprocess.TimeoutExpired):
        return "FAILED" if pytest.wait(limit_s) else "passed"
    pytest.send_signal(signal.SIGINT)  # Its fixtures then stop the processes that they started.
    with suppress(subprocess.TimeoutExpired):
        pytest.wait(CLEAN_UP_S)
    pytest.kill()
    pytest.wait()
    return "TOO SLOW"


def as_ranges(seeds: Iterable[int]) -> str:
    """Returns a text such as "1-200, 345"."""
    runs = groupby(enumerate(sorted(seeds)), lambda pair: pair[1] - pair[0])
    ranges = [[seed for _, seed in run] for _, run in runs]
    return ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in ranges)


def table(outcomes: Sequence[Outcome]) -> str:
    """Returns a row for each part, and below those the tests that failed."""
    rows = [("part", "result", "minutes", "passed", "failed", "skipped", "seeds")]
    for each in outcomes:
        counts = each.results.passed, len(each.results.failures), each.results.skipped
        minutes, seeds = f"{each.seconds / 60:.1f}", as_ranges(each.results.seeds)
        rows.append((each.part.name, each.verdict, minutes, *map(str, counts), seeds))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    for each in outcomes:
        lines += [f"FAILED in {each.part.name}: {one.test}" for one in each.results.failures]
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs the parts of the nightly run.")
    parser.add_argument("names", nargs="*", help="the parts to run (default: all)")
    parser.add_argument("--list", action="store_true", help="only print the names of the parts")
    parser.add_argument("--release", action="store_true", help="select the parts of a release")
    parser.add_argument("--jobs", type=int, default=2, help="how many parts run at a time")
    options = parser.parse_args()
    if options.release:
        options.names += RELEASE_PARTS
    try:
        parts = chosen(all_parts(), options.names)
    except ValueError as error:
        parser.error(str(error))
    if options.list:
        print("\n".join(part.name for part in parts))
        return 0
    folder = ROOT / "build" / "nightly"
    folder.mkdir(parents=True, exist_ok=True)
    outcomes = run_parts(parts, folder, options.jobs)
    print(f"\n{table(outcomes)}")
    return int(any(each.verdict != "passed" for each in outcomes))


if __name__ == "__main__":
    sys.exit(main())
