"""Tests the benchmark tools: rows, targets, the report page, profiles and CPU accounting."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from bench import background, machine, policy, report, stalls
from bench.__main__ import NAMES, ROWS, main
from bench.harness import FULL, QUICK, Result
from bench.histogram import Latencies
from bench.machine import Weather
from bench.micro.leader import Leader
from bench.report import TARGETS, Bound, Target, filled, number
from bench.rows import p10_idle
from bench.spend import group_of, shares_of
from bench.throughput import snapshot_flags
from bench.typical_run import middle
from bench.usage import usage_of
from cluster.consensus.snapshots.snapshotter import LEADER_INTERVAL_FACTOR
from quorate.testing.simulation.virtual_time_loop import run_virtual

OUTAGE = 300, 20, 5  # jobs, slots, and failures that open the circuit breaker
NO_SESSION: Any = None
BYTES_PER_JOB = 102  # journal bytes, as measured by row P1

PAGE = """| measure | result | benchmark |
|---|---|---|
| a restart | 1 s | `restart` |
| a timer | p99 1 ms | `due` |
"""


def test_the_page_and_the_benchmarks_use_the_same_names() -> None:
    page = report.PAGE.read_text(encoding="utf-8")
    assert len(set(NAMES.values())) == len(ROWS)
    assert set(re.findall(r"(?m)\| `([\w-]+)` \|$", page)) <= set(NAMES.values())
    for row in report.WORDING:
        assert f"| new | `{NAMES[row]}` |" in filled(page, NAMES[row], "new")


@pytest.mark.parametrize("is_limited", [False, True])
async def test_the_benchmark_of_limits_completes_its_jobs(is_limited: bool) -> None:
    assert await policy.cpu_seconds(300, 1_000, 100, is_limited=is_limited) >= 0


async def test_the_benchmarks_in_one_process_can_write_scratch_files() -> None:
    for raft in (Leader().raft, stalls.node()):
        (spilled,) = raft.spiller._scratch.write([b"payload"])
        assert bytes(spilled) == b"payload"


def test_circuit_breaker_spares_a_failed_service_and_all_jobs_complete() -> None:
    jobs, slots, breaker = OUTAGE
    met = run_virtual(policy.outage(jobs, slots, 600, breaker))
    assert met.holds(*OUTAGE), met
    assert len(met.probes_s) == 600 // 30 - 1


def end_to_end(rate: str, holds: bool = True) -> Result:
    return Result("P2", "end to end", {"rate": rate, "cpu": "0.4 s"}, ">= 50,000", holds)


def test_a_run_fills_in_its_worst_correct_results_and_keeps_the_rest(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    results = {
        "P9": [Result("P9", "restart", {"ready after": "2 s"}, "", holds=False)],
        "P5": [Result("P5", "due", {"p99": f"{ms} ms"}, "") for ms in (9, 80, 7)],
    }
    page = tmp_path / "performance.md"
    page.write_text(PAGE)
    monkeypatch.setattr(report, "PAGE", page)
    monkeypatch.setattr("bench.__main__._measure", lambda row, _: results[row])
    arguments = ["--rows=p9,due", "--scale=full", "--fill", "--no-record"]
    monkeypatch.setattr("sys.argv", ["bench", *arguments])
    assert main() == 1
    assert page.read_text() == PAGE.replace("p99 1 ms", "p99 80 ms")


@pytest.mark.parametrize(
    ("result", "verdict"),
    [
        (end_to_end("49,999 jobs/s"), "no"),
        (end_to_end("50,000 jobs/s"), "yes"),
        (end_to_end("60,000 jobs/s", holds=False), "outcome wrong"),
    ],
)
def test_a_target_is_judged_by_its_figure(result: Result, verdict: str) -> None:
    assert TARGETS["P2"].reached([result]) == verdict


def test_an_idle_cluster_is_judged_by_its_worst_node() -> None:
    spent = {"leader": 1.2, "followers": [0.9, 2.4], "wakeups": [1.0] * 3, "entries": 0}
    idle = p10_idle.result("P10", "three nodes", spent, {}, equal=True)
    assert TARGETS["P10"].reached([idle]) == "no"


def test_fill_is_refused_below_full_scale(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["bench", "--rows", "P3", "--fill"])
    monkeypatch.setattr("bench.__main__._measure", lambda *_: pytest.fail("it was measured"))
    with pytest.raises(SystemExit):
        main()
    assert "--fill needs --scale full" in capsys.readouterr().err


@pytest.mark.parametrize("jobs", [FULL.submissions, FULL.end_to_end, QUICK.submissions])
def test_the_leader_begins_a_snapshot_well_before_the_end(jobs: int) -> None:
    _, mb = snapshot_flags(jobs)
    needed = (int(mb) << 20) * LEADER_INTERVAL_FACTOR / BYTES_PER_JOB
    assert 0.4 * jobs < needed < 0.8 * jobs


def test_middle_picks_the_median_of_the_runs() -> None:
    assert middle([30.0, 10.0, 20.0], lambda rate: rate) == 20.0


async def test_background_load_counts_accepted_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    posted = asyncio.Event()

    async def post(*_: object) -> None:
        posted.set()

    monkeypatch.setattr(background, "post_batch", post)
    async with background.beside(NO_SESSION, "", 5_000) as load:
        await posted.wait()
    assert load.accepted >= 100 and load.accepted % 100 == 0
    assert str(load).endswith(" jobs/s")


async def test_a_refused_background_batch_aborts_the_measurement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_: object) -> None:
        raise RuntimeError("batch: 429")

    monkeypatch.setattr(background, "post_batch", refuse)
    with pytest.raises(ExceptionGroup) as caught:
        async with asyncio.timeout(5), background.beside(NO_SESSION, "", 5_000):
            await asyncio.Event().wait()
    assert caught.group_contains(RuntimeError, match="429")


def test_a_target_with_one_of_two_bounds_met_is_reached_in_part() -> None:
    target = Target((Bound("p50", 2), Bound("p99", 6)))
    result = Result("P4", "latency", {"p50": "1.95 ms", "p99": "7.10 ms"}, "")
    assert target.reached([result]) == "in part"


def test_results_without_the_judged_figure_are_left_out() -> None:
    other = Result("P2", "by thread", {"leader": "9 us"}, "")
    assert TARGETS["P2"].of([other, end_to_end("1 jobs/s")], "P2") == [end_to_end("1 jobs/s")]


def test_numbers_are_parsed_with_separators_and_units() -> None:
    assert number("1,234.5 jobs/s") == 1234.5
    with pytest.raises(ValueError, match="no number"):
        number("fast")


def test_percentiles_keep_three_digits() -> None:
    latencies = Latencies([*[1.0] * 98, 40.0, 1000.0, -1.0])
    assert len(latencies) == 101
    assert latencies.at_ms(50) == pytest.approx(1.0, rel=1e-3)
    assert latencies.at_ms(99) == pytest.approx(40.0, rel=1e-3)
    assert latencies.at_ms(100) == pytest.approx(1000.0, rel=1e-3)


def test_profile_samples_are_grouped_by_their_stack() -> None:
    loop = "run (asyncio/runners.py:190)"
    applying = [loop, "complete_jobs (cluster/machine/reducers/attempts/assign_and_complete.py:9)"]
    assert (
        group_of([*applying, "Block.leave (cluster/machine/stored/jobs/storage/blocks.py:3)"])
        == "apply: complete"
    )
    assert (
        group_of([loop, "Link.send (cluster/consensus/network/peer_connection.py:9)"])
        == "node to node"
    )
    assert group_of([loop]) == "event loop and sockets"
    assert group_of(["main (somewhere.py:1)"]) == "elsewhere"


def test_profile_shares_exclude_waiting_for_the_disk() -> None:
    samples = "\n".join(
        [
            "main (a.py:1);Link.send (cluster/consensus/network/peer_connection.py:9) 30",
            "main (a.py:1);"
            "FileStorage.sync_data (cluster/consensus/log/file_system_interface.py:7) 60",
            "main (a.py:1);Lane.take (cluster/actors/dispatch/queues/ready_queues.py:7) 10",
        ]
    )
    assert shares_of(samples) == {"node to node": 0.75, "ready queues": 0.25}


@pytest.mark.skipif(
    not Path("/proc/self/schedstat").exists(), reason="/proc has no scheduler statistics"
)
def test_cpu_time_of_this_process_grows_while_it_works() -> None:
    import os

    before = usage_of(os.getpid())
    sum(number * number for number in range(200_000))
    assert (usage_of(os.getpid()) - before).loop_cpu_s > 0


@pytest.mark.real
@pytest.mark.skipif(
    not Path("/proc/self/schedstat").exists(), reason="/proc has no scheduler statistics"
)
def test_cpu_time_includes_children_that_have_exited() -> None:
    import os
    import subprocess
    import sys

    before = usage_of(os.getpid())
    while not (usage_of(os.getpid()) - before).children_cpu_s:  # counted in 10 ms ticks
        subprocess.run([sys.executable, "-c", "sum(range(3_000_000))"], check=True)
    assert (usage_of(os.getpid()) - before).cpu_s > 0


def test_machine_report_shows_speed_sync_latency_and_steal_time() -> None:
    before = Weather(50.0, 0.1, 0.4, {"user": 100, "idle": 100, "steal": 0})
    after = Weather(90.0, 0.2, 7.0, {"user": 150, "idle": 125, "steal": 25})
    text = machine.between(before, after)
    assert "loop 50 ms" in text and "loop 90 ms" in text and "p99 7.00 ms" in text
    assert "25.0% of the CPU time" in text


def test_machine_probe_measures_loop_and_sync_times(tmp_path: Path) -> None:
    seen = machine.weather(tmp_path)
    assert seen.loop_ms > 0 and 0 < seen.sync_p50_ms <= seen.sync_p99_ms
