"""Tests the comparison with other queues (ledger, ratios, protocol) without running any peer."""

import errno
import json
import os
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from bench.peers import catalogue, disk, harness, install, page, servers, table
from bench.peers.__main__ import main as peers_main
from bench.peers.adapters import kit
from bench.peers.catalogue import ADAPTERS, HIREDIS, PEERS, chosen
from bench.peers.outcome import check, latencies_ms
from bench.peers.processes import Driver, cpu_seconds, family, memory_mib

pytestmark = [pytest.mark.real, pytest.mark.nightly]

SOME = chosen("quorate,celery,dramatiq", "singles,latency")
CPU = {"server_us": 1.0, "worker_us": 2.0, "client_us": 3.0, "memory_mib": 4.0, "seconds": 30.0}
# A queue that runs each job inside the call that submits it.
INLINE = """
import asyncio, os, kit
def submit(name, arguments):
    for _ in range(2 if os.environ.get("TWICE") and arguments[0] == 9 else 1):
        result = kit.function(name)(*arguments)
    return {} if os.environ.get("WRONG") else result
async def submit_async(name, arguments):
    return await kit.coroutine(name)(*arguments)
async def same(value=0):
    return value
async def submit_batch(texts):
    for text in texts:
        kit.noop(text)
async def run(number):
    return sum(kit.step(number, index) for index in range(kit.STEPS))
if kit.WORKLOAD == "batches":
    asyncio.run(kit.submit_batches(submit_batch, same, size=7))
elif kit.WORKLOAD == "durable":
    asyncio.run(kit.run_functions(run))
elif os.environ.get("ASYNC"):
    asyncio.run(kit.produce_async(submit_async, same, same))
else:
    kit.produce(submit, int, lambda result: result)
"""


class NoServer:
    url = ""

    async def start(self) -> None: ...
    async def stop(self) -> None: ...

    def pids(self) -> list[int]:
        return []


async def measure_inline(
    folder: Path, monkeypatch: pytest.MonkeyPatch, tables: tuple[str, ...], switch: str
) -> dict[str, harness.Figures]:
    (folder / "inline_peer.py").write_text(INLINE)
    monkeypatch.setattr(servers, "make", lambda peer, folder: NoServer())
    env = {switch: "1"}
    peer = catalogue.Peer(
        "inline", "", "", (), "", "", tables, env=env, keeps_results=True, producers=2
    )
    return await harness.measure(peer, harness.Plan(0, latency_s=0.02), folder)


def singles(**rates: float) -> table.Round:
    return {("singles", name): CPU | {"rate": rate} for name, rate in rates.items()}


@pytest.fixture(autouse=True)
def _no_server_is_asked_for_its_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servers, "release", lambda kind: "7.0")


def test_a_correct_run_reports_no_faults() -> None:
    faults = check(range(3), [(2, 30), (0, 10), (1, 20)])
    assert not faults
    assert str(faults) == "none"


@pytest.mark.parametrize(
    ("ran", "words"),
    [
        ([(0, 10), (2, 30)], "1 lost"),
        ([(0, 10), (1, 20), (2, 30), (1, 40)], "1 doubled"),
        ([(0, 10), (1, 20), (2, 30), (7, 40)], "1 unknown"),
        ([(0, 10), (0, 20), (7, 40)], "2 lost, 1 doubled, 1 unknown"),
    ],
)
def test_lost_doubled_and_unknown_jobs_are_reported(ran: list[tuple[int, int]], words: str) -> None:
    assert str(check(range(3), ran)) == words


def test_latency_runs_from_the_call_to_the_task() -> None:
    sent = [(5, 1_000_000), (6, 2_000_000), (7, 3_000_000)]
    assert latencies_ms(sent, [(6, 2_500_000), (5, 4_000_000)]) == [3.0, 0.5]


def test_a_ratio_compares_within_one_round() -> None:
    rounds = [singles(quorate=q, celery=c) for q, c in ((280, 100), (160, 50), (900, 300))]
    assert table.ratios("singles", SOME, [*rounds, singles(quorate=1)]) == [
        "* quorate: 3.00 x celery"
    ]


def test_a_ratio_whose_rounds_differ_by_more_than_a_third_is_withheld() -> None:
    def published(*rates: int) -> str:
        theirs = {("matched", "dramatiq"): {"rate": 100.0}}
        rounds = [theirs | {("matched", "quorate-1"): {"rate": float(rate)}} for rate in rates]
        return table.ratios("matched", PEERS, rounds)[-1]

    assert published(100, 120, 139).endswith("| 1.20 | 1.00, 1.20, 1.39 |")
    assert published(100, 120, 141).endswith("| unstable | 1.00, 1.20, 1.41 |")


def test_the_page_is_not_filled_from_a_few_rounds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["peers", "--rounds", "4", "--fill"])
    with pytest.raises(SystemExit):
        peers_main()
    assert "--fill needs at least 5 rounds" in capsys.readouterr().err


def test_a_table_shows_the_median_and_half_the_range_with_the_best_row_first() -> None:
    rounds = [singles(celery=rate) for rate in (400, 500, 640)] + [singles(quorate=450, dramatiq=9)]
    assert table.lines("singles", SOME, rounds)[2:] == [
        "| *Replicated* | | | | | | |",
        "| **Quorate, three nodes** | 450 | 1 | 2 | 3 | 4 | yes |",
        "| *One copy* | | | | | | |",
        "| Celery 5.7 on Redis 7 | 500 ±24% | 1 | 2 | 3 | 4 | yes |",
        "| Dramatiq 2.2 on Redis 7 | 9 | 1 | 2 | 3 | 4 | no |",
    ]
    latency = {
        ("latency", n): {"p50_ms": ms, "p99_ms": 9} for n, ms in (("celery", 1), ("dramatiq", 2))
    }
    assert "Celery" in table.lines("latency", SOME, [latency])[3]


def test_a_system_on_a_slow_disk_is_compared_only_with_systems_on_that_disk() -> None:
    rates = {"quorate-1": 90, "quorate-1-2ms": 30, "dramatiq-2ms": 20}
    rounds = [{("matched", n): CPU | {"rate": r, "leader_us": 7} for n, r in rates.items()}]
    assert table.lines("matched", PEERS, rounds)[4:] == [
        "| *One copy, 2 ms added to each sync* | | | | | |",
        "| **Quorate, one node** | 30 | 7 |  | 2 | 3 |",
        "| Dramatiq 2.2 on Redis 7 | 20 | 7 |  | 2 | 3 |",
    ]
    assert table.ratios("matched", PEERS, rounds)[2:] == [
        "| jobs/s of one node, to Redis, on the slow disk | 1.50 | 1.50 |"
    ]
    paired = {name for pair in table.PAIRS["matched"] for name in (pair.ours, pair.theirs)}
    assert {name.removesuffix(catalogue.BASELINE) for name in paired} == {
        peer.name for peer in chosen(tables="matched")
    }


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize("call", ["fsync", "fdatasync"])
def test_a_slow_sync_waits_and_still_reaches_the_kernel(call: str, tmp_path: Path) -> None:
    program = (
        "import os, time\nbegan = time.monotonic()\n"
        f"try: os.{call}(999)\n"
        "except OSError as error: print(error.errno, time.monotonic() - began >= 0.05)"
    )
    printed = subprocess.check_output(
        [sys.executable, "-c", program], env=disk.slowed(tmp_path, 50)
    )
    assert printed.decode() == f"{errno.EBADF} True\n"


def test_a_run_replaces_only_the_tables_that_it_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = page.PAGE.read_text()
    for name in catalogue.TABLES:
        before = page.replaced(before, name, [f"old {name} table"])
    monkeypatch.setattr(page, "PAGE", tmp_path / "page.md")
    page.PAGE.write_text(before)
    with pytest.raises(ValueError, match="Nothing was measured"):
        page.fill(SOME, [{}], {}, tmp_path)
    with pytest.raises(ValueError, match="relative to quorate-1"):
        page.fill(SOME, [singles(dramatiq=500)], {}, tmp_path)
    assert page.PAGE.read_text() == before
    measured = {
        ("singles", "quorate-1"): CPU | {"rate": 2_000, "cpu_us": 6},
        ("singles", "dramatiq"): CPU | {"rate": 500, "cpu_us": 9},
    }
    page.fill(PEERS, [measured], {"dbos": "no wheel"}, tmp_path)
    text = page.PAGE.read_text()
    assert "| Dramatiq 2.2 on Redis 7 | 0.25 | 1.50 | 4 | no |" in text
    assert "Not measured: dbos (no wheel)." in " ".join(text.split())
    assert [name for name in catalogue.TABLES if f"old {name} table" not in text] == ["singles"]
    assert text.partition("## Run the")[2] == before.partition("## Run the")[2]


def test_the_file_system_is_the_innermost_mount(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(f"a / ext4 rw 0 0\nb {tmp_path} tmpfs rw 0 0\nc {tmp_path}/x xfs rw 0 0\n")
    (tmp_path / "x").mkdir()
    assert disk.kind(tmp_path, mounts) == "tmpfs"
    assert disk.kind(tmp_path / "x", mounts) == "xfs"
    assert disk.kind(Path("/"), mounts) == "ext4"


def test_every_peer_has_its_adapter_and_a_pinned_version() -> None:
    assert [p.name for p in PEERS if not (ADAPTERS / p.client.split()[1]).is_file()] == []
    assert [peer.name for peer in PEERS if peer.packages and "==" not in peer.packages[0]] == []


def test_every_peer_is_measured_in_every_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    starts: list[str] = []
    rates = iter([100, 10, 200, 20, 300, 30])

    async def measure(peer: catalogue.Peer, plan: object, folder: Path) -> object:
        starts.append(peer.name)
        return {"singles": CPU | {"rate": next(rates)}}

    monkeypatch.setattr("bench.peers.__main__.measure", measure)
    monkeypatch.setattr("bench.peers.install.obstacle", lambda peer: "")
    monkeypatch.setattr(disk, "SYNCS", 1)
    flags = ["--only", "quorate,nats", "--tables", "singles", "--rounds", "3", "--no-record"]
    monkeypatch.setattr(sys, "argv", ["peers", *flags, "--folder", str(tmp_path)])
    assert peers_main() == 0
    assert starts == ["quorate", "nats"] * 3
    printed = capsys.readouterr().out
    assert "| 200 ±50% |" in printed
    assert "| 20 ±50% |" in printed
    assert "* quorate: 10.00 x nats" in printed


def test_peers_and_tables_can_be_chosen() -> None:
    assert chosen() == list(PEERS)
    assert [
        (peer.name, peer.tables) for peer in chosen("chasquimq, quorate", "latency,singles")
    ] == [
        ("quorate", ("singles", "latency")),
        ("chasquimq", ("singles",)),
    ]
    with pytest.raises(ValueError, match="unknown peers: nosuch"):
        chosen("chasquimq,nosuch")
    with pytest.raises(ValueError, match="none of the peers huey appears in the tables batches"):
        chosen("huey", "batches")


def test_a_baseline_runs_from_its_own_checkout_and_is_compared(tmp_path: Path) -> None:
    peers = catalogue.with_baseline(chosen("quorate,huey", "singles"), tmp_path)
    assert [peer.code == tmp_path for peer in peers] == [False, True, False]
    rates = singles(**{"quorate": 30, "quorate-baseline": 20, "huey": 10})
    ratios = table.ratios("singles", peers, [rates])
    assert ratios[0] == "* quorate: 1.50 x quorate-baseline, 3.00 x huey"


def test_jobs_at_a_rate_arrive_at_random_moments_that_all_producers_agree_on() -> None:
    share = {"first": 0, "count": 800, "stride": 8, "rate": 200, "tasks": kit.QUICK}
    calls = [call for offset in range(8) for call in kit.calls(share | {"offset": offset})]
    due_s = [call.due_s for call in sorted(calls, key=lambda call: call.arguments[0])]
    gaps_s = [later - earlier for earlier, later in pairwise(due_s)]
    assert 0 < min(gaps_s) < 0.001 and max(gaps_s) > 0.02 and 3.9 < due_s[-1] < 4


def test_a_peer_that_cannot_be_installed_is_left_out_and_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(command: list[str]) -> None:
        raise subprocess.CalledProcessError(1, command)

    monkeypatch.setattr(catalogue, "HOME", tmp_path)
    monkeypatch.setattr(install, "_run", refuse)
    monkeypatch.setattr(install, "missing", lambda peer: [])
    monkeypatch.setattr(sys, "argv", ["peers", "--only", "nats,dbos", "--install"])
    assert peers_main() == 0
    said = capsys.readouterr().err
    assert "nats is left out: cannot install nats-py==" in said
    assert "dbos is left out: cannot install dbos==" in said


def test_no_python_peer_on_redis_parses_replies_in_python() -> None:
    on_redis = [peer for peer in PEERS if peer.server.startswith("redis") and not peer.is_node]
    assert on_redis
    assert [peer.name for peer in on_redis if HIREDIS not in peer.packages] == []


def test_a_payload_has_its_number_and_its_size() -> None:
    assert len(kit.payload(123)) == kit.PAYLOAD_BYTES
    assert int(kit.payload(123)[: kit.NUMBER_DIGITS]) == 123


def test_the_producers_share_jobs_whose_payloads_all_differ() -> None:
    share = {"first": 5_000, "count": 800, "stride": 8, "rate": 0, "tasks": kit.QUICK}
    calls = [call for offset in range(8) for call in kit.calls(share | {"offset": offset})]
    assert sorted(call.arguments[0] for call in calls) == [*range(5_000, 5_800)]
    assert len({call.task for call in calls}) == 5
    assert len({json.dumps(call.arguments[1:]) for call in calls}) == 800
    sizes = [len(json.dumps(call.arguments, separators=(",", ":"))) for call in calls]
    assert 170 < sum(sizes) / len(sizes) < 190


@pytest.mark.parametrize(
    ("tables", "switch"),
    [
        (catalogue.ALL_SINGLES, "BLOCKING"),
        (catalogue.ALL_SINGLES, "ASYNC"),
        (("batches",), "ASYNC"),
        (("durable",), "ASYNC"),
    ],
)
async def test_each_table_gets_all_its_figures(
    tables: tuple[str, ...], switch: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    figures = await measure_inline(tmp_path, monkeypatch, tables, switch)
    for name in tables:
        wanted = {column.figure for column in table.COLUMNS[name]}
        assert wanted - {"entries"} <= figures[name].keys()  # Only Quorate has log entries.


@pytest.mark.parametrize(
    ("name", "switch", "words"),
    [
        ("singles", "TWICE", "1 doubled"),
        ("singles", "WRONG", "has the wrong result"),
        ("round-trips", "WRONG", "has the wrong result"),
    ],
)
async def test_a_wrong_outcome_yields_no_figures(
    name: str, switch: str, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises((ValueError, RuntimeError), match=words):
        await measure_inline(tmp_path, monkeypatch, (name,), switch)


async def test_a_client_that_ends_is_reported_with_its_log(tmp_path: Path) -> None:
    program = [sys.executable, "-c", "import sys; sys.exit('no such broker')"]
    driver = Driver("driver", program, tmp_path, os.environ)
    with pytest.raises(RuntimeError, match="no such broker"):
        await driver.begin()


async def test_cpu_time_counts_children_that_are_gone_already(tmp_path: Path) -> None:
    burn = "import time\\nwhile time.process_time() < 0.1: pass"
    program = (
        "import subprocess, sys, json\n"
        f"subprocess.run([sys.executable, '-c', '{burn}'], check=True)\n"
        "print(json.dumps({'ready': 1}), flush=True)\n"
        "sys.stdin.read()\n"
    )
    driver = Driver("driver", [sys.executable, "-c", program], tmp_path, os.environ)
    try:
        await driver.begin()
        spent, alone = cpu_seconds([driver.pid]), family([driver.pid])
        memory = memory_mib([driver.pid])
    finally:
        await driver.end()
    assert alone == [driver.pid]
    assert spent >= 0.05  # The child has used twice as much.
    assert memory > 1


def test_a_spread_that_exceeds_its_figure_is_not_printed_as_a_percentage() -> None:
    column = table.Column("p99", "p99_ms", ".1f", has_spread=True)
    assert table.cell([1.2, 1.3, 88.0], column) == "1.3 (unstable)"
