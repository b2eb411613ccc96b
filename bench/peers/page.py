"""Writes the tables of a run into the comparison page.

The page marks each generated part with a pair of comments. All other text is written by hand.
"""

import os
import platform
import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.machine import processor
from bench.peers import catalogue, disk, table
from bench.peers.catalogue import ROOT, Peer

PAGE = ROOT / "docs/judge/comparison.md"
WIDTH = 150
ROUNDS_MIN = 5


def fill(
    peers: Sequence[Peer], rounds: Sequence[table.Round], missing: Mapping[str, str], folder: Path
) -> None:
    """Replace the tables that were measured. Each table ends with the conditions of its run."""
    parts = {name: table.lines(name, peers, rounds) for name in catalogue.TABLES}
    if not any(parts.values()):
        raise ValueError(f"Nothing was measured, so {PAGE} was not changed.")
    if parts[catalogue.SINGLES]:  # The table MATCHED has the absolute figures of this workload.
        parts[catalogue.SINGLES] = table.relative_lines(catalogue.SINGLES, peers, rounds)
    for name in table.PAIRS:
        if ratios := table.paired_ratios(name, rounds):
            parts[name] += ["", *ratios]
    for name, lines in parts.items():
        if lines:
            lines.extend(["", _conditions(name, rounds, missing, folder)])
    parts["settings"] = settings()
    text = PAGE.read_text(encoding="utf-8")
    for name, lines in parts.items():
        if lines:
            text = replaced(text, name, lines)
    PAGE.write_text(text, encoding="utf-8")


def replaced(text: str, name: str, lines: Sequence[str]) -> str:
    begin, end = f"<!-- generated: {name} -->", "<!-- end -->"
    found = re.search(f"{begin}.*?{end}", text, re.DOTALL)
    if found is None:
        raise ValueError(f"{PAGE} has no part between {begin} and {end}.")
    return "\n".join([text[: found.start()] + begin, "", *lines, "", end + text[found.end() :]])


def settings() -> list[str]:
    """One row for each system. A setting that only one workload uses is named with it."""
    found: dict[str, list[str]] = {}
    for peer in catalogue.PEERS:
        known = found.setdefault(peer.title.partition(",")[0], [])
        if not any(each.endswith(peer.setting) for each in known):
            known.append(f"{peer.workload}: {peer.setting}" if known else peer.setting)
    rows = [f"| {name} | {'; '.join(known)} |" for name, known in found.items()]
    return ["| system | configuration |", "|---|---|", *rows]


def _conditions(
    measured: str, rounds: Sequence[table.Round], missing: Mapping[str, str], folder: Path
) -> str:
    seconds = median(
        row["seconds"] for each in rounds for (name, _), row in each.items() if name == measured
    )
    text = (
        f"Rounds: {len(rounds)}, of about {seconds:.0f} s each. Machine: {os.cpu_count()} cores "
        f"({processor()}), Python {platform.python_version()}, {disk.kind(folder)}, "
        f"{disk.sync_ms(folder):.1f} ms per fdatasync."
    )
    text += "".join(f" Not measured: {name} ({why})." for name, why in missing.items())
    return textwrap.fill(text, WIDTH)
