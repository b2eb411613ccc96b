"""Writes a run into the page that compares Quorate with other queues, and into the README.

Where another queue leads a column, the page says why.
"""

from __future__ import annotations

import os
import platform
import re
import textwrap
from collections.abc import Mapping, Sequence
from math import inf, isnan
from pathlib import Path
from statistics import median

from bench.machine import processor
from bench.peers import disk, servers, table
from bench.peers.catalogue import PEERS, ROOT, Peer

PAGE = ROOT / "docs/judge/comparison.md"
README = ROOT / "README.md"
HEADING = "# Compared with other queues"
KEPT = "*Submit* is without a worker"  # the page from here on is written by hand
HEADLINE = re.compile(r"complete [\d,]+ jobs/s, and start a job [\d.]+ ms after")
WIDTH = 150
TITLES = {
    "quorate": "Quorate, three nodes", "quorate-1": "Quorate, one node",
    "nats": "NATS JetStream, three nodes, synced every 2 minutes",
    "graphile": "graphile-worker", "bullmq": "BullMQ", "chasquimq": "ChasquiMQ",
    "apscheduler": "APScheduler", "rq": "RQ",
    "saq": "SAQ", "arq": "arq",
}  # fmt: skip
_LESS = "it checks and keeps less of a job"
_SHORTER = (
    "its server is a program in C or Go that only hands a job on, while Quorate checks keys and "
    "limits in Python, and each of its nodes books every start and end on these same cores"
)
# Which columns of a run the page has, and why another may lead there.
REASONS = {
    "submit, jobs/s": _LESS,
    "end to end, jobs/s": _LESS,
    "CPU-s per 10,000": _LESS,
    "p50 ms": _SHORTER,
    "p99 ms": _SHORTER,
    "memory MiB": "a node holds the API, the scheduler and the history, all in Python",
}
COLUMNS = [column for column in table.COLUMNS if column[0] in REASONS]


def fill(rounds: Sequence[table.Round], left_out: Mapping[str, str], folder: Path) -> str:
    """Rewrites the table of the page and the README's figures. Returns what the README says."""
    page, readme = PAGE.read_text(encoding="utf-8"), README.read_text(encoding="utf-8")
    ours = [each[table.REFERENCE] for each in rounds if table.REFERENCE in each]
    if not ours:
        raise ValueError("Quorate was not measured; the pages stay as they are")
    rate = round(median(figures.end_to_end for figures in ours), -3)
    start_ms = median(figures.p50_ms for figures in ours)
    headline = f"complete {rate:,.0f} jobs/s, and start a job {start_ms:.1f} ms after"
    made = "\n\n".join([HEADING, _conditions(rounds, folder), *_compared(rounds, left_out)])
    PAGE.write_text(f"{made}\n\n{page[page.index(KEPT) :]}", encoding="utf-8")
    README.write_text(HEADLINE.sub(headline, readme), encoding="utf-8")
    return headline


def _conditions(rounds: Sequence[table.Round], folder: Path) -> str:
    found = [figures for each in rounds for figures in each.values()]
    faults = [f"{TITLES.get(f.peer, f.peer)}: {f.faults}" for f in found if f.faults != "none"]
    return _wrapped(
        f"Up to {max(figures.jobs for figures in found):,} no-op jobs, one queue after the other "
        f"on one machine with {os.cpu_count()} cores ({processor()}, {disk.kind(folder)}, an "
        f"fdatasync takes {disk.sync_ms(folder):.1f} ms, Python {platform.python_version()}). "
        f"Rounds: {len(rounds)}; the median, and ± half of what lies between the lowest and the "
        "highest. Quorate has access keys, quotas, "
        "limits and history on. Memory is that of the server and one worker at rest. "
        + (f"Not every job ran exactly once: {'; '.join(faults)}." if faults
           else "Every job ran exactly once.")
    )  # fmt: skip


def _compared(rounds: Sequence[table.Round], left_out: Mapping[str, str]) -> list[str]:
    """The table, why others lead, and who is missing."""
    values = {
        peer: [[figure(each[peer.name]) for each in rounds if peer.name in each]
               for _, figure, _, _ in COLUMNS]
        for peer in PEERS if any(peer.name in each for each in rounds)
    }  # fmt: skip
    best = [_best(values, at) for at in range(len(COLUMNS))]
    head = " | ".join(name for name, *_ in COLUMNS).replace("p50", "submit to start, p50")
    lines = [f"| queue | {head} |"]
    lines.append("|---" * (len(COLUMNS) + 1) + "|")
    for peer, figures in sorted(values.items(), key=_place):
        cells = [
            table.cell(each, text) for each, (_, _, text, _) in zip(figures, COLUMNS, strict=True)
        ]
        cells = [f"**{c}**" if peer is best[at] else c for at, c in enumerate(cells)]
        lines.append(f"| {title(peer)} | {' | '.join(cells)} |")
    ahead: dict[tuple[str, str], list[str]] = {}
    for leader, (name, *_) in zip(best, COLUMNS, strict=True):
        if not leader.server.startswith("quorate"):
            ahead.setdefault((title(leader), REASONS[name]), []).append(name)
    reasons = [f"* {who} in {' and '.join(names)}: {why}." for (who, why), names in ahead.items()]
    missing = [f"* Not measured: {name}, {why}." for name, why in left_out.items()]
    notes = ["**Where others lead**", "\n".join(map(_wrapped, reasons))] if reasons else []
    return ["\n".join(lines), *notes, *(["\n".join(map(_wrapped, missing))] if missing else [])]


def _best(values: Mapping[Peer, list[list[float]]], at: int) -> Peer:
    more_is_better = COLUMNS[at][3]

    def badness(peer: Peer) -> float:
        middle = median(values[peer][at])
        return inf if any(map(isnan, values[peer][at])) else -middle if more_is_better else middle

    return min(values, key=badness)


def _place(item: tuple[Peer, list[list[float]]]) -> tuple[bool, float]:
    """Quorate first, then the fastest end to end."""
    peer, figures = item
    return (not peer.server.startswith("quorate"), -median(figures[1]))


def title(peer: Peer) -> str:
    """With its release, and that of the server that it needs."""
    name = TITLES.get(peer.name, peer.name.capitalize())
    if peer.server.startswith("quorate"):
        return name
    server = re.search(r"\d+(\.\d+)?", servers.version(peer.server))
    release = server[0] if server else ""
    if peer.server == "nats":
        return name.replace(",", f" {release},", 1)
    store = "PostgreSQL" if peer.server == "postgres" else "Redis"
    return f"{name} {'.'.join(peer.version.split('.')[:2])} on {store} {release.split('.')[0]}"


def _wrapped(text: str) -> str:
    return textwrap.fill(text, WIDTH, subsequent_indent="  " if text.startswith("* ") else "")
