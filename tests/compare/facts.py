"""Turns the ledger and the jobs of a case into facts that do not depend on chance."""

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import groupby

lazy from quorate import JobView

# A text must be equal on both sides. A number comes from `Stage.measure`.
Facts = dict[str, str | float]

UNFINISHED = "the scenario did not finish"
RANDOM_VALUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32,}")


def facts_of(effects: Mapping[str, list[str]], jobs: Iterable[JobView]) -> Facts:
    """Random values are numbered within each topic, so a reused key shows as a repeated number."""
    facts: Facts = {topic: _joined(_numbered(texts)) for topic, texts in effects.items()}
    states: dict[str, list[str]] = {}
    starts: Counter[str] = Counter()
    for job in jobs:
        states.setdefault(job.name, []).append(RANDOM_VALUE.sub("<id>", _state_of(job)))
        starts[job.name] += job.attempt
    for name, texts in states.items():
        facts[f"jobs of {name}"] = _joined(sorted(texts))
        facts[f"starts of {name}"] = str(starts[name])
    return facts


def _state_of(job: JobView) -> str:
    if job.status == "completed":
        return f"completed {json.dumps(job.output, sort_keys=True)}"
    return f"{job.status} {job.error_type or ''}".strip()


def _numbered(texts: list[str]) -> list[str]:
    numbers: dict[str, int] = {}

    def number(match: re.Match[str]) -> str:
        return f"<id {numbers.setdefault(match[0], len(numbers) + 1)}>"

    return [RANDOM_VALUE.sub(number, text) for text in texts]


def _joined(texts: list[str]) -> str:
    parts = []
    for text, repeats in groupby(texts):
        count = len([*repeats])
        parts.append(text if count == 1 else f"{text} ({count} times)")
    return " | ".join(parts)
