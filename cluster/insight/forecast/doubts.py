"""What nobody knows: then an answer says so instead of a time. Little known stands beside it."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from cluster.insight.forecast.sight import Sight

COMING = "less than a day is known, so nobody knows how many jobs will come"
WORKERS = "the last two days had different workers, so nobody knows how many will be there"
NO_RUN_TIME = (
    "the run time of {task} is not known yet: a job is counted about half a minute after it ends"
)
NAMED_MAX = 3  # tasks with few runs, in one answer


class Doubts:
    """By queue, and from when on each of them matters."""

    def __init__(self, sight: Sight) -> None:
        self._first_ms: dict[str, dict[str, float]] = {}
        for queue in sight.steady:
            self._add(queue, COMING, 0.0)
        if sight.doubts_ms:
            for kind in sight.outlook.kinds:
                for pool in sight.doubts_ms.keys() & set(kind.pools):
                    self._add(kind.queue, WORKERS, sight.doubts_ms[pool])
        if any(sight.unknown.values()):
            unknown = {(queue, task) for queue, tasks in sight.unknown.items() for task in tasks}
            for queue, task, due_ms in _due(sight, unknown):
                self._add(queue, NO_RUN_TIME.format(task=task), due_ms)
        self._runs = sight.few
        self._few_ms: dict[str, dict[str, float]] = {}
        for queue, task, due_ms in _due(sight, sight.few) if sight.few else ():
            firsts = self._few_ms.setdefault(queue, {})
            firsts[task] = min(due_ms, firsts.get(task, due_ms))

    def _add(self, queue: str, text: str, from_ms: float) -> None:
        firsts = self._first_ms.setdefault(queue, {})
        firsts[text] = min(from_ms, firsts.get(text, from_ms))

    def before(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Those of these queues that have a say in whether something ends then."""
        found = {
            text
            for queue in queues
            for text, first_ms in self._first_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        return sorted(found)

    def few_before(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """The same of tasks that have run too seldom to rely on, those with the fewest runs."""
        found = {
            (self._runs[queue, task], task)
            for queue in queues
            for task, first_ms in self._few_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        named = [
            f"{runs:,} run{'s' if runs > 1 else ''} of {task}"
            for runs, task in sorted(found)[:NAMED_MAX]
        ]
        return [f"rests on only {', '.join(named)}"] if named else []


def _due(sight: Sight, wanted: Container[tuple[str, str]]) -> Iterator[tuple[str, str, float]]:
    """Queue and task of such jobs, and when they are due. A waiting job that cannot start, because
    it is paused or no worker takes it, is left out because it holds no slot."""
    outlook = sight.outlook
    lanes = {
        number: (kind.queue, kind.task)
        for number, kind in enumerate(outlook.kinds)
        if (kind.queue, kind.task) in wanted
    }
    due = [(each.kind, each.due_ms) for each in outlook.lots]
    due += [(kind, part.due_ms) for part in outlook.parts for kind, _ in part.lots]
    due = [(number, due_ms) for number, due_ms in due if not outlook.kinds[number].gate]
    due += [(each.kind, 0.0) for each in outlook.running]
    for number, due_ms in due:
        if number in lanes:
            yield *lanes[number], due_ms
