"""The tables of a run: the median and the spread of each figure over the rounds."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from bench.peers import catalogue, servers
from bench.peers.catalogue import Peer
from bench.peers.harness import Figures

Round = Mapping[tuple[str, str], Figures]  # by table and peer name


@dataclass(frozen=True)
class Column:
    """One figure. The first column of a table decides the order of its rows."""

    heading: str
    figure: str
    format: str = ",.0f"
    has_spread: bool = False


def _cpu(unit: str, clients: str) -> tuple[Column, ...]:
    return (
        Column(f"CPU µs per {unit}: servers", "server_us"),
        Column("worker", "worker_us"),
        Column(clients, "client_us"),
    )


_JOBS = Column("jobs/s", "rate", has_spread=True)
COLUMNS = {
    catalogue.MATCHED: (
        _JOBS,
        Column("CPU µs per job: leader", "leader_us"),
        Column("each follower", "follower_us"),
        *_cpu("job", "producers")[1:],
    ),
    catalogue.SINGLES: (_JOBS, *_cpu("job", "producers"), Column("memory, MiB", "memory_mib")),
    catalogue.LATENCY: (
        Column("p50, ms", "p50_ms", ".2f", has_spread=True),
        Column("p99, ms", "p99_ms", ".2f", has_spread=True),
        Column("CPU µs per job: servers", "server_us"),
        Column("log entries per job", "entries", ".2f"),
    ),
    catalogue.WAITING: (_JOBS, *_cpu("job", "producers")),
    catalogue.ROUND_TRIPS: (
        Column("round trips/s", "rate", has_spread=True),
        *_cpu("job", "producers"),
    ),
    catalogue.BATCHES: (_JOBS, Column("CPU µs per job, all processes", "cpu_us", ",.1f")),
    catalogue.DURABLE: (Column("steps/s", "rate", has_spread=True), *_cpu("step", "client")),
}
REFERENCE = "quorate-1"
RELATIVE_COLUMNS = (
    Column("relative rate", "rate", ".2f", has_spread=True),
    Column("relative CPU time per job", "cpu_us", ".2f"),
    Column("memory, MiB", "memory_mib"),
)
DIFFERENCE_MAX = 1 / 3  # between the rounds of a ratio that is published, as a part of its median


class Pair(NamedTuple):
    """A published ratio: the figure of one peer, divided by that of another."""

    text: str
    figure: str
    ours: str
    theirs: str


_RABBITMQ = "dramatiq-rabbitmq"
_BEFORE = "to the baseline"
PAIRS = {
    catalogue.MATCHED: (
        Pair("jobs/s of three nodes without keys, to RabbitMQ", "rate", "quorate-open", _RABBITMQ),
        Pair("jobs/s of three nodes, to RabbitMQ", "rate", "quorate", _RABBITMQ),
        Pair(
            "jobs/s of three nodes with options, to RabbitMQ", "rate", "quorate-options", _RABBITMQ
        ),
        Pair(
            "jobs/s of three nodes, to RabbitMQ, with 32 producers",
            "rate",
            "quorate-32",
            f"{_RABBITMQ}-32",
        ),
        Pair(
            "jobs/s of three nodes, to RabbitMQ, on the slow disk",
            "rate",
            "quorate-2ms",
            f"{_RABBITMQ}-2ms",
        ),
        Pair("jobs/s of one node without keys, to Redis", "rate", "quorate-1-open", "dramatiq"),
        Pair("jobs/s of one node, to Redis", "rate", "quorate-1", "dramatiq"),
        Pair(
            "jobs/s of one node, to Redis, on the slow disk",
            "rate",
            "quorate-1-2ms",
            "dramatiq-2ms",
        ),
        Pair(
            "leader's CPU time with options, to that without",
            "leader_us",
            "quorate-options",
            "quorate",
        ),
        Pair(f"jobs/s of three nodes, {_BEFORE}", "rate", "quorate", "quorate-baseline"),
        Pair(
            f"CPU time with 32 producers, {_BEFORE}", "cpu_us", "quorate-32", "quorate-32-baseline"
        ),
    ),
    catalogue.LATENCY: (
        Pair("p50 of three nodes, to RabbitMQ", "p50_ms", "quorate", _RABBITMQ),
        Pair("p99 of three nodes, to RabbitMQ", "p99_ms", "quorate", _RABBITMQ),
        Pair("CPU time of three nodes, to RabbitMQ", "cpu_us", "quorate", _RABBITMQ),
        Pair(f"p50 of three nodes, {_BEFORE}", "p50_ms", "quorate", "quorate-baseline"),
        Pair(f"p99 of three nodes, {_BEFORE}", "p99_ms", "quorate", "quorate-baseline"),
        Pair(f"CPU time of three nodes, {_BEFORE}", "cpu_us", "quorate", "quorate-baseline"),
    ),
}


def values(table: str, name: str, figure: str, rounds: Sequence[Round]) -> list[float]:
    """One figure of one peer, from every round in which the peer was measured."""
    return [each[table, name][figure] for each in rounds if figure in each.get((table, name), ())]


def lines(
    table: str, peers: Sequence[Peer], rounds: Sequence[Round], columns: Sequence[Column] = ()
) -> list[str]:
    """The table in Markdown, with the best row of each group first. Empty if no peer ran."""
    columns = columns or COLUMNS[table]
    sign = -1 if columns[0].figure == "rate" else 1
    first = {
        peer.name: found
        for peer in peers
        if table in peer.tables and (found := values(table, peer.name, columns[0].figure, rounds))
    }
    rows = [peer for peer in peers if table in peer.tables and peer.name in first]
    if not rows:
        return []
    notes = ["keeps results"] if table == catalogue.SINGLES else []
    headings = ["system", *(column.heading for column in columns), *notes]
    found_lines = [f"| {' | '.join(headings)} |", "|---" * len(headings) + "|"]
    rows.sort(key=lambda p: (not p.is_replicated, _conditions(p), sign * median(first[p.name])))
    for previous, peer in zip([None, *rows], rows, strict=False):
        if previous is None or _group(previous) != _group(peer):
            found_lines.append(f"| *{_group(peer)}*" + " |" * len(headings))
        cells = [f"**{peer.title}**" if peer.is_quorate else title(peer)]
        cells += [cell(values(table, peer.name, c.figure, rounds), c) for c in columns]
        cells += ["yes" if peer.keeps_results else "no" for _ in notes]
        found_lines.append(f"| {' | '.join(cells)} |")
    return found_lines


def relative_lines(table: str, peers: Sequence[Peer], rounds: Sequence[Round]) -> list[str]:
    """Returns the table with rates and CPU times as multiples of one Quorate node's medians."""
    if not values(table, REFERENCE, "rate", rounds):
        raise ValueError(f"The table {table} is relative to {REFERENCE}. Measure that system too.")
    units = {name: median(values(table, REFERENCE, name, rounds)) for name in ("rate", "cpu_us")}
    scaled = [
        {key: {name: row[name] / units.get(name, 1) for name in row} for key, row in each.items()}
        for each in rounds
    ]
    return lines(table, peers, scaled, RELATIVE_COLUMNS)


def _conditions(peer: Peer) -> tuple[int, int]:
    return peer.sync_delay_ms, peer.producers


def _group(peer: Peer) -> str:
    delay = f", {peer.sync_delay_ms} ms added to each sync" if peer.sync_delay_ms else ""
    producers = f", {peer.producers} producers" if peer.producers != catalogue.PRODUCERS else ""
    return ("Replicated" if peer.is_replicated else "One copy") + delay + producers


def cell(found: Sequence[float], column: Column) -> str:
    """The median. The spread is half of the range between the lowest and the highest value."""
    if not found:
        return ""
    middle = median(found)
    text = f"{middle:{column.format}}"
    if column.has_spread and len(found) > 1:
        spread = (max(found) - min(found)) / 2 / middle
        text += " (unstable)" if spread > 1 else f" ±{spread:.0%}"
    return text


def ratios(table: str, peers: Sequence[Peer], rounds: Sequence[Round]) -> list[str]:
    """Quorate's figures as multiples of each peer's. Each ratio is taken within one round."""
    if table == catalogue.MATCHED:
        return paired_ratios(table, rounds)
    rows = [peer for peer in peers if table in peer.tables]
    figures = [column.figure for column in COLUMNS[table] if column.has_spread]
    found_lines = []
    for own in (peer for peer in rows if peer.is_quorate):
        ours = own.name
        parts = []
        for theirs in (peer.name for peer in rows if _is_compared(own, peer)):
            both = [r for r in rounds if (table, ours) in r and (table, theirs) in r]
            if both:
                times = [
                    _ratio([r[table, ours][f] / r[table, theirs][f] for r in both]) for f in figures
                ]
                parts.append(f"{' and '.join(times)} x {theirs}")
        if parts:
            found_lines.append(f"* {ours}: {', '.join(parts)}")
    return found_lines + paired_ratios(table, rounds)


def _is_compared(own: Peer, other: Peer) -> bool:
    if other.is_quorate:
        return other.name == own.name + catalogue.BASELINE
    return _conditions(other) == _conditions(own)


def paired_ratios(table: str, rounds: Sequence[Round]) -> list[str]:
    """The table of the ratios in PAIRS whose peers were both measured."""
    rows = []
    for pair in PAIRS.get(table, ()):
        ours = (table, pair.ours)
        theirs = (table, pair.theirs)
        both = [each for each in rounds if ours in each and theirs in each]
        if times := [each[ours][pair.figure] / each[theirs][pair.figure] for each in both]:
            by_round = ", ".join(f"{each:.2f}" for each in times)
            rows.append(f"| {pair.text} | {_ratio(times)} | {by_round} |")
    return ["| ratio | median | each round |", "|---|---|---|", *rows] if rows else []


def _ratio(times: Sequence[float]) -> str:
    """The median of the rounds, unless they differ too much to mean anything."""
    middle = median(times)
    return "unstable" if max(times) - min(times) > DIFFERENCE_MAX * middle else f"{middle:.2f}"


def title(peer: Peer) -> str:
    """The peer's name with its release and the release of its server."""
    server = servers.release(peer.server)
    if peer.server == "nats":
        return f"{peer.title} {server}, three nodes, no fsync"
    if peer.server == "restate":
        return f"{peer.title} {server}"
    store = "PostgreSQL" if peer.server == "postgres" else "Redis"
    release = ".".join(peer.version.split(".")[:2])
    if peer.server == "rabbitmq":
        return f"{peer.title} {release} on RabbitMQ {server}, three nodes, quorum queue"
    language = " (Node.js)" if peer.is_node else ""
    return f"{peer.title} {release}{language} on {store} {server.partition('.')[0]}"
