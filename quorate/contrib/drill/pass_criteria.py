"""The pass criteria of drills. Each function is pure, and returns a `Criterion` with the expected
value, the observed value and the verdict."""

from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Any

import msgspec

SHOWN_MAX = 3  # How many differences are quoted.


class Criterion(msgspec.Struct, frozen=True):
    """One check in the drill's report."""

    name: str
    wanted: str
    found: str
    passed: bool


def same_counts(name: str, before: Mapping[str, int], after: Mapping[str, int]) -> Criterion:
    """Passes if every status has as many jobs as before."""
    return Criterion(
        name, counts_text(before), counts_text(after), _nonzero(before) == _nonzero(after)
    )


def between(name: str, lowest: int, highest: int, found: int) -> Criterion:
    """Passes if `found` is within the bounds, inclusive."""
    wanted = str(lowest) if lowest == highest else f"{lowest} to {highest}"
    return Criterion(name, wanted, str(found), lowest <= found <= highest)


def at_least(name: str, lowest: int, found: int) -> Criterion:
    """Passes if `found` is at least `lowest`."""
    return Criterion(name, f"at least {lowest}", str(found), found >= lowest)


def counts_text(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{n} {status}" for status, n in sorted(counts.items()) if n) or "none"


def _nonzero(counts: Mapping[str, int]) -> dict[str, int]:
    return {status: n for status, n in counts.items() if n}


def no_differences(name: str, compared: int, differences: Sequence[str]) -> Criterion:
    """Passes if none of the compared jobs differs."""
    found = f"{len(differences)} of {compared} differ" if differences else f"{compared} equal"
    if differences:
        found += ": " + "; ".join(differences[:SHOWN_MAX])
    return Criterion(name, f"{compared} jobs equal, field by field", found, not differences)


def succeeded(name: str, submitted: int, statuses: Mapping[str, int], share: float) -> Criterion:
    """Passes if more than `share` of the test jobs completed."""
    done = statuses.get("completed", 0)
    rate = done / submitted if submitted else 0.0
    found = f"{done} of {submitted} ({rate:.2%}): {counts_text(statuses)}"
    return Criterion(name, f"more than {share:.0%} completed", found, rate > share)


def duration_within(
    name: str, found: float | None, goal: float, why_none: str = "did not happen in that time"
) -> Criterion:
    """Passes if a duration in seconds was measured and is below its goal."""
    text = why_none if found is None else seconds_text(found)
    return Criterion(
        name, f"less than {seconds_text(goal)}", text, found is not None and found < goal
    )


def seconds_text(seconds: float) -> str:
    if seconds >= 120:
        return f"{seconds / 60:.3g} min"
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1000:.0f} ms"


def nothing_lost(name: str, acknowledged: Collection[str], known: Collection[str]) -> Criterion:
    """Passes if every acknowledged job is known to the cluster."""
    known_ids = set(known)
    missing = [job_id for job_id in acknowledged if job_id not in known_ids]
    found = f"{len(missing)} of {len(acknowledged)} missing"
    if missing:
        found += ": " + ", ".join(missing[:SHOWN_MAX])
    return Criterion(name, f"all {len(acknowledged)} acknowledged jobs", found, not missing)


def no_gaps(name: str, acknowledged: Sequence[str], known: Collection[str]) -> Criterion:
    """Passes if the missing jobs are a suffix of the acknowledged ones, with no gap in the
    middle."""
    known_ids = set(known)
    first_lost = next((i for i, job_id in enumerate(acknowledged) if job_id not in known_ids), None)
    after_gap = (
        [] if first_lost is None else [j for j in acknowledged[first_lost:] if j in known_ids]
    )
    found = (
        "none" if not after_gap else f"{len(after_gap)} later jobs are there, e.g. {after_gap[0]}"
    )
    return Criterion(
        name, "no acknowledged job missing before one that is there", found, not after_gap
    )


def ended_once(
    name: str, stories: Mapping[str, Sequence[Mapping[str, Any]]], *, restored: bool = False
) -> Criterion:
    """Passes if every job ended exactly once and its attempt numbers are consecutive. A restored
    cluster may have one jump. `stories` maps job ids to their timelines."""
    allowed_jumps = int(restored)
    violations = [
        violation
        for job, events in stories.items()
        for violation in _timeline_violations(job, events, allowed_jumps)
    ]
    found = "; ".join(violations[:SHOWN_MAX]) if violations else f"{len(stories)} did"
    attempts = "attempts 1, 2, ..." + " and one jump after the restore" * allowed_jumps
    return Criterion(name, f"{len(stories)} jobs end once, {attempts}", found, not violations)


def _timeline_violations(
    job_id: str, events: Sequence[Mapping[str, Any]], allowed_jumps: int
) -> list[str]:
    ends = [e["event"] for e in events if e["event"] in ENDS]
    attempts = [e["attempt"] for e in events if e["event"] == "started"]
    violations = []
    if len(ends) != 1:
        violations.append(f"job {job_id} ended {len(ends)} times {ends}")
    increments = [after - before for before, after in pairwise([0, *attempts])]
    if min(increments, default=1) < 1 or sum(step > 1 for step in increments) > allowed_jumps:
        violations.append(f"job {job_id} had attempts {attempts}")
    return violations


ENDS = frozenset({"completed", "cancelled", "skipped", "dead_letter"})


def values_equal(name: str, wanted: object, found: object) -> Criterion:
    """Passes if the two values are equal."""
    return Criterion(name, str(wanted), str(found), wanted == found)
