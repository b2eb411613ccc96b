"""Run the same workloads on Quorate and on other systems, and compare rates, CPU time and latency.

The tables are appended to bench/runs.md. A peer that cannot run here, or that fails in a round, is
left out and named. PEERS_HOME is the folder in which the peers are installed (default: .peers).
"""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from bench.__main__ import RUNS, commit
from bench.machine import description
from bench.peers import disk, install, page, table
from bench.peers.catalogue import PEERS, TABLES, Peer, chosen, with_baseline
from bench.peers.harness import Figures, Plan, measure
from bench.peers.processes import interruptible

START_S = 120.0  # the limit for starting and warming up one peer; most need a few seconds


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=__doc__)
    add, names = parser.add_argument, dict.fromkeys(peer.name for peer in PEERS)
    add("--only", default="", help=f"comma-separated: {', '.join(names)}")
    add("--tables", default="", help=f"comma-separated: {', '.join(TABLES)}")
    add("--seconds", type=float, default=Plan.seconds, help="duration of a throughput measurement")
    add("--latency-s", type=float, default=Plan.latency_s, help="duration of the latency run")
    add(
        "--rounds", type=int, default=page.ROUNDS_MIN, help="how many times each figure is measured"
    )
    add("--baseline", type=Path, help="also run Quorate from this checkout of another release")
    add("--fill", action="store_true", help="write the tables into docs/judge/comparison.md")
    add("--check", action="store_true", help="only report what this machine lacks")
    add("--install", action="store_true", help="only install the peers")
    add("--no-record", action="store_true", help="do not append to bench/runs.md")
    add("--folder", type=Path, default=tempfile.gettempdir(), help="for data, logs and records")
    add("--keep", action="store_true", help="do not delete data, logs and records")
    return parser


def main() -> int:
    parser = _parser()
    arguments = parser.parse_args()
    try:
        peers = chosen(arguments.only, arguments.tables)
    except ValueError as error:
        parser.error(str(error))
    if arguments.fill and arguments.rounds < page.ROUNDS_MIN:
        parser.error(f"--fill needs at least {page.ROUNDS_MIN} rounds")
    if arguments.baseline is not None:
        if not (arguments.baseline / "node.py").is_file():
            parser.error(f"{arguments.baseline} is not a checkout of Quorate: it has no node.py")
        peers = with_baseline(peers, arguments.baseline.resolve())
    distinct = list({peer.name: peer for peer in peers}.values())
    if arguments.check:
        return _check(distinct)
    left_out = {peer.name: why for peer in distinct if (why := install.obstacle(peer))}
    for name, why in left_out.items():
        print(f"{name} is left out: {why}", file=sys.stderr)
    if arguments.install:
        return 0
    return _compare([peer for peer in peers if peer.name not in left_out], left_out, arguments)


def _check(peers: Sequence[Peer]) -> int:
    """Print one line for each peer. The exit code is 1 if any of them cannot run."""
    complete = True
    for peer in peers:
        lacks = install.missing(peer)
        complete &= not lacks
        here = "installed" if install.is_installed(peer) else "is installed by the first run"
        print(f"{peer.name}: {'needs ' + ', '.join(lacks) if lacks else here}")
    return 0 if complete else 1


def _compare(peers: Sequence[Peer], left_out: dict[str, str], arguments: argparse.Namespace) -> int:
    folder, plan = arguments.folder, Plan(arguments.seconds, arguments.latency_s)
    states, failed = [_state(folder)], dict[str, str]()
    rounds: list[dict[tuple[str, str], Figures]] = [{} for _ in range(arguments.rounds)]
    for number, found in enumerate(rounds, 1):
        for peer in peers:
            turn, began = f"{peer.name}, {peer.workload}, round {number}", time.monotonic()
            try:
                figures = _one(peer, plan, folder, arguments.keep)
            except Exception as error:  # The other peers and rounds are still measured.
                failed[turn] = (str(error) or repr(error)).splitlines()[0][:300]
                print(f"{turn} failed: {error or repr(error)}", file=sys.stderr, flush=True)
                continue
            found.update({(name, peer.name): each for name, each in figures.items()})
            print(f"{turn}: done in {time.monotonic() - began:.1f} s", file=sys.stderr, flush=True)
        states.append(_state(folder))
    now = datetime.now(UTC).strftime("%Y-%m-%d %H:%M")
    lines = ["", f"## {now} UTC, commit {commit()}, `bench.peers`, rounds: {len(rounds)}", ""]
    lines.append(f"{description()} Before and after each round: {'; '.join(states)}.")
    for name in TABLES:
        if rows := table.lines(name, peers, rounds):
            lines += ["", f"### {name}", "", *rows, "", *table.ratios(name, peers, rounds)]
    lines += [f"\n{turn} failed: {why}" for turn, why in failed.items()]
    print("\n".join(lines))
    if not arguments.no_record:
        with RUNS.open("a", encoding="utf-8") as file:
            file.writelines(line + "\n" for line in lines)
    if arguments.fill:
        page.fill(peers, rounds, left_out | failed, folder)
        print(f"\nThe tables are in {page.PAGE}. Check its text and the README against them.")
    return 1 if failed else 0


def _one(peer: Peer, plan: Plan, place: Path, keep: bool) -> dict[str, Figures]:
    folder = Path(tempfile.mkdtemp(prefix=f"peers-{peer.name}-", dir=place))
    folder.chmod(0o755)  # PostgreSQL runs as another user in a folder below this one.
    limit_s = START_S + 20 * (plan.seconds + plan.latency_s)
    try:
        return asyncio.run(interruptible(measure(peer, plan, folder), limit_s))
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)


def _state(folder: Path) -> str:
    """How busy the cores and the disk are."""
    load, sync_ms, kind = os.getloadavg()[0], disk.sync_ms(folder), disk.kind(folder)
    return f"load average {load:.1f}, fdatasync on {kind} {sync_ms:.2f} ms"


if __name__ == "__main__":
    sys.exit(main())
