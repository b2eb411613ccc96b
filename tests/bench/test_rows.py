"""Runs each benchmark row once at a tiny size, and checks its results.

The figures of such a run mean nothing. A row must end with the right outcome, give the expected
results, and have the figures that its target and the manual's page read.
"""

import importlib
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from bench import report
from bench.__main__ import NAMES, ROWS
from bench.harness import Scale
from bench.rows import k_api_key
from chaos.live.api_keys import requiring_keys
from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.wire.tenants import Quotas

pytestmark = [pytest.mark.real, pytest.mark.timeout(600), pytest.mark.usefixtures("forked")]

TINY = Scale(
    name="tiny",
    submissions=1_000,
    end_to_end=1_000,
    singles=60,
    latency_seconds=0.05,
    timers=1_000,
    kills=1,
    restart_jobs=1_000,
    faults=1,
    partition_s=1.0,
    schedules=20,
    fires_per_s=2,
    burst=2,
    variant_jobs=2_000,
    pending=20_000,
    many_jobs=2_000,
    finished=1_000,
)
WITH_SNAPSHOT = 30_000  # With fewer jobs, the leader's log is too small for a snapshot.
LIGHT_LOAD = {
    "bench.failover.PROBES": 1,
    "bench.failover.PROBE_PAUSE_S": 0.05,
    "bench.failover.DEADLINE_S": 3.0,
    "bench.failover.LOAD_BATCH": 1,
}


def no_namespaces() -> bool:
    """Keeps the failover rows on loopback, so that their results do not depend on being root."""
    return False


@dataclass(frozen=True)
class TinyRun:
    """`results` names the expected results in their order. `sizes` replaces fields of `TINY`, and
    `constants` replaces constants of the row's module, or of another module by their full name."""

    results: str
    constants: dict[str, Any] = field(default_factory=dict)
    sizes: dict[str, Any] = field(default_factory=dict)


RUNS = {
    "P1": TinyRun("P1", sizes={"submissions": WITH_SNAPSHOT}),
    "P2": TinyRun("P2", sizes={"end_to_end": WITH_SNAPSHOT}),
    "P3": TinyRun("P3"),
    "P3S": TinyRun("P3s P3s"),
    "P4": TinyRun("P4 P4S", {"WARM_UP_JOBS": 2}),
    "P5": TinyRun("P5 P5L", {"PROBES": 3, "LOAD_PER_S": 50}),
    "P6": TinyRun("P6 P6 P6 P6 P6L P6L", {"SETTLE_S": 0, "ROOM": 0}),
    "P7": TinyRun("P7", {"SETTLE_S": 0}),
    "P8": TinyRun("P8", {"ROUNDS": 1}),
    "P9": TinyRun("P9 P9L P9S P9S", {"SINGLE_JOBS": {"tiny": 50}}),
    "P10": TinyRun("P10 P10W", {"SETTLE_S": 0, "IDLE_S": {"tiny": 0.2}, "WORKERS": 2}),
    "P11": TinyRun(
        "P11 " * 9,
        {"WORKERS": {"tiny": 120}, "bench.fleet.OBSERVE_S": 0.2, "bench.fleet.AFTERMATH_S": 0.2},
    ),
    "P12": TinyRun("P12 P12", {"TIMES": 1}),
    "P13": TinyRun("P13 P13", {"PAGES": 2, "TURNS": 1, "SETTLES_S": 0}),
    "P14": TinyRun("P14", {"WARM_UP_CHAINS": 0}),
    "P15": TinyRun("P15", {"ITEMS": 1_000}),
    "P16": TinyRun("P16", {"SIDE_BY_SIDE": 2, "STEPS": 2, "EVENTS": 2}),
    "F1": TinyRun("F1", LIGHT_LOAD),
    "F2": TinyRun("F2", {**LIGHT_LOAD, "is_possible": no_namespaces}),
    "F3": TinyRun("F3 F3 F3", {**LIGHT_LOAD, "is_possible": no_namespaces}),
    "F4": TinyRun("F4 F4", LIGHT_LOAD),
    "F5": TinyRun("F5 F5", {**LIGHT_LOAD, "HANDOVERS_MIN": 1}),
    "S1": TinyRun("S1 S2 S2 S2 S2 S3", {"STEADY_S": 1.0, "LEAD_S": 3.0, "PROBE_S": 0.1}),
    "L": TinyRun("L", {"LOADS_PER_S": (50,)}),
    "V": TinyRun("V " * 11),
    "Q": TinyRun("Q1 Q2 Q6 Q7", {"ROUNDS": 1}, {"variant_jobs": 300}),
    "Q3": TinyRun("Q3", {"TOKENS": 1_000, "KILLS_S": (0.0,), "RUN_S": 0.1}),
    "Q4": TinyRun("Q4", {"ASKED": 1}),
    "Q5": TinyRun("Q5"),
    "K": TinyRun("K"),
}


@pytest.fixture(autouse=True)
def patient_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that stalls for two seconds must not cause an election."""
    monkeypatch.setenv("QUORATE_ELECTION_MIN_MS", "3000")
    monkeypatch.setenv("QUORATE_ELECTION_MAX_MS", "4000")


@pytest.mark.parametrize("row", ROWS, ids=NAMES.get)
async def test_a_row_gives_its_results_with_the_right_outcome(
    row: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = RUNS[row]
    module = importlib.import_module(f"bench.rows.{ROWS[row]}")
    for name, value in run.constants.items():
        monkeypatch.setattr(name if "." in name else f"{module.__name__}.{name}", value)

    results = await module.measure(replace(TINY, **run.sizes), tmp_path)

    assert [result.line() for result in results if not result.holds] == []
    assert [result.row for result in results] == run.results.split()
    lacks_browser = row == "P13" and not shutil.which("chromium")  # Its target needs a page's cost.
    has_verdict = f"\n| {row} | " in report.verdicts(results)
    assert has_verdict == (row in report.TARGETS and not lacks_browser)
    assert (row in report.page_figures(results)) == (row in report.WORDING)


async def test_a_quota_shows_in_the_rate_of_one_api_key(tmp_path: Path) -> None:
    with requiring_keys():
        async with LocalCluster(tmp_path, nodes=1) as cluster, Client(cluster.urls) as admin:
            await admin.access.set_quotas("default", Quotas(submissions_per_minute=12))
            result = await k_api_key.through_one_key(cluster, 100)
    assert result.holds
    assert result.figures["accepted"].startswith("12 of 100 ")
    assert "submissions_per_minute" in result.figures["refusal"]
    assert result.figures["rate"] == "0.2 jobs/s"
    assert report.TARGETS["K"].reached([result]) == "no"
