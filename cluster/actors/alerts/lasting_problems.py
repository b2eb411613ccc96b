"""Measures the alert condition `problems`: the critical problems that have lasted."""

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from cluster.actors.alerts.conditions_and_transitions import MetricReading
from cluster.machine.stored.alerts.rows import Cause

LASTING_MS = 30_000  # The restart of a node is no reason to notify anybody.
DESCRIBED_MAX = 3


class CriticalProblem(NamedTuple):
    """With `--problem '*'`, the problems that have the same `subject` share an incident."""

    subject: str
    text: str


# Returns each critical problem by its id, the most urgent first.
FindProblems = Callable[[], Awaitable[Mapping[str, CriticalProblem]]]


class LastingProblems:
    """Times each problem separately, so that a rolling restart does not add up to one long one."""

    def __init__(self) -> None:
        self._since_ms: dict[str, int] = {}
        self._began_ms: int | None = None

    def read(
        self, problems: Mapping[str, CriticalProblem], now_ms: int
    ) -> dict[str, MetricReading] | None:
        """Return a reading for each subject that has problems, and one for them all under "".
        Return None while a new leader cannot know how old the problems are."""
        if self._began_ms is None:
            self._began_ms = now_ms
        self._since_ms = {key: self._since_ms.get(key, now_ms) for key in problems}
        if problems and now_ms - self._began_ms < LASTING_MS:
            return None
        causes: dict[str, dict[Cause, str]] = {}
        for key, problem in problems.items():
            if now_ms - self._since_ms[key] >= LASTING_MS:
                for subject in ("", problem.subject):
                    causes.setdefault(subject, {})[Cause(key)] = problem.text
        return {subject: _reading(each) for subject, each in causes.items()}


def _reading(causes: dict[Cause, str]) -> MetricReading:
    texts = [*causes.values()][:DESCRIBED_MAX]
    if len(causes) > DESCRIBED_MAX:
        texts.append(f"`quorate problems` lists {len(causes) - DESCRIBED_MAX:,} more")
    return MetricReading(len(causes), "; ".join(texts), causes, announces_causes=True)
