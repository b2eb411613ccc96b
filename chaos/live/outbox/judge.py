"""Checks that, once the outbox has drained, the rows of committed orders correspond one to one to
the jobs in the cluster.

The checks read only the collected evidence, so tests can alter it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from chaos.live.outbox import plan
from quorate.contrib.drill.worker_attempt_log import Run

Key = tuple[int, int]  # (order number, part number)
TIME_MS = 250  # tolerance for the replicated clock and the duration of a submission
SHOWN = 5  # violations shown per rule


@dataclass
class Evidence:
    """`told` has the outcome that the application saw for each transaction that it survived.
    `parts` maps each row in the database to the time at which it was written."""

    seed: int
    told: dict[int, str]
    orders: set[int]
    parts: dict[Key, int]
    left: list[tuple[Any, ...]]  # rows still in the outbox
    jobs: list[dict[str, Any]]  # as the cluster lists them
    runs: list[Run]
    told_ms: dict[int, int] = field(default_factory=dict)  # when each outcome was seen
    runs_again: int = field(init=False, default=0)


def differences(found: Evidence) -> Iterator[tuple[str, str]]:
    """Yields (rule, details) for each violation."""
    for row in found.left:
        yield "left in the outbox", str(row)
    for number, outcome in found.told.items():
        if outcome == "committed" and number not in found.orders:
            yield "the database lost an order", str(number)
        if outcome == "rolled back" and number in found.orders:
            yield "the database kept an order that was rolled back", str(number)
    yield from _undone_parts(found)
    jobs: dict[Key, list[dict[str, Any]]] = defaultdict(list)
    for job in found.jobs:
        jobs[_key(job["tags"][0])].append(job)
    for key in found.parts.keys() - jobs.keys():
        yield "committed without a job", str(key)
    for key, its in jobs.items():
        told = f"{key}: {', '.join(job['job_id'] for job in its)}"
        if key not in found.parts:
            yield "a job without a committed order", told
            continue
        if len(its) > 1:
            yield "a job twice", told
        for wrong in _changed(found, key, its[0]):
            yield "an option was changed", f"{told}: {wrong}"
    yield from _wrong_runs(found, jobs)


def _undone_parts(found: Evidence) -> Iterator[tuple[str, str]]:
    """Checks that the application's savepoints worked. Otherwise the run proves nothing."""
    planned = {
        (number, part.number)
        for number in found.orders
        for part in plan.order(found.seed, number).parts
        if part.savepoint != "rolled back"
    }
    for key in planned ^ found.parts.keys():
        yield "a savepoint of the database failed", str(key)


def _changed(found: Evidence, key: Key, job: dict[str, Any]) -> Iterator[str]:
    part = plan.order(found.seed, key[0]).parts[key[1]]
    options = part.options
    expected = {
        "payload": {"order": part.order, "part": part.number, "remark": part.note},
        "name": "ship",
        "priority": options["priority"],
        "max_retries": options["max_retries"],
        "timeout_seconds": options["timeout"],
        "tags": options["tags"],
        "queue": options["queue"],
        "unique_key": options.get("key"),
        "keys": options.get("keys"),
        "status": "completed",
    }
    for name, value in expected.items():
        if job.get(name) != value:
            yield f"{name} is {job.get(name)!r}, not {value!r}"
    # A delay counts from the write to the outbox, however long the relay took.
    delay_ms = round(options.get("delay", 0) * 1000)
    due_ms = found.parts[key] + delay_ms
    at_ms = _ms(job["scheduled_at"])
    if delay_ms and at_ms < due_ms - TIME_MS:
        yield f"due {due_ms - at_ms} ms too early"


def _wrong_runs(
    found: Evidence, jobs: dict[Key, list[dict[str, Any]]]
) -> Iterator[tuple[str, str]]:
    """Checks the runs that the task itself recorded, independently of the cluster."""
    ran: dict[Key, set[str]] = defaultdict(set)
    counts = Counter[Key]()
    for run in found.runs:
        if run.outcome:
            mark, note = run.outcome.split()
            key = _key(mark)
            ran[key].add(run.job_id)
            counts[key] += 1
            if plan.NOTES[int(note)] != plan.order(found.seed, key[0]).parts[key[1]].note:
                yield "a text was changed", str(key)
    for key in found.parts.keys() - ran.keys():
        yield "never ran", str(key)
    for key, ids in ran.items():
        if key not in found.parts:
            yield "ran without a committed order", f"{key}: {ids}"
        elif len(ids) > 1:
            yield "ran as two jobs", f"{key}: {ids}"
    found.runs_again = counts.total() - len(counts)


def latencies_ms(found: Evidence) -> list[int]:
    """Returns the sorted times from each commit until the cluster created the job."""
    waits = []
    for job in found.jobs:
        number, _ = _key(job["tags"][0])
        if found.told.get(number) == "committed":
            waits.append(_ms(job["created_at"]) - found.told_ms[number])
    return sorted(waits)


def _ms(moment: str) -> int:
    return round(datetime.fromisoformat(moment).timestamp() * 1000)


def _key(mark: str) -> Key:
    order, _, part = mark.partition(".")
    return int(order), int(part)


def summary(found: Evidence) -> tuple[list[str], int]:
    """Returns the lines of the report and the number of violations."""
    rules: dict[str, list[str]] = defaultdict(list)
    for rule, text in differences(found):
        rules[rule].append(text)
    outcomes = Counter(outcome.partition(" ")[0] for outcome in found.told.values())
    lines = [
        f"{outcomes['committed']} transactions committed, {outcomes['rolled']} rolled back, "
        f"{outcomes['failed']} failed; {len(found.orders)} orders in the database",
        f"{len(found.parts)} parts committed, {len(found.jobs)} jobs in the cluster, "
        f"{len(found.left)} left in the outbox, {found.runs_again} ran again",
    ]
    for rule, texts in rules.items():
        lines.append(f"DIFFERENCE, {len(texts)} times: {rule}")
        lines += [f"    {text}" for text in texts[:SHOWN]]
    return lines, sum(map(len, rules.values()))
