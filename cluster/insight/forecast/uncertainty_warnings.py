"""Explains why a finish time cannot be predicted, or warns that it is based on few runs."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from cluster.insight.forecast.simulation_input import ForecastInput

COMING = "there is less than a day of history, so the number of future jobs is unknown"
WORKERS = (
    "the set of workers changed during the last two days, so the number of future workers is "
    "unknown"
)
NO_RUN_TIME = (
    "the run time of {task} is not known yet: a job is counted about half a minute after it ends"
)
NAMED_MAX = 3  # tasks with few runs that one warning names


class Uncertainties:
    """The forecast's uncertainties by queue, each with the time from which it applies."""

    def __init__(self, forecast_input: ForecastInput) -> None:
        self._first_ms: dict[str, dict[str, float]] = {}
        for queue in forecast_input.steady:
            self._add(queue, COMING, 0.0)
        if forecast_input.doubts_ms:
            for kind in forecast_input.outlook.kinds:
                for pool in forecast_input.doubts_ms.keys() & set(kind.pools):
                    self._add(kind.queue, WORKERS, forecast_input.doubts_ms[pool])
        if any(forecast_input.unknown.values()):
            unknown = {
                (queue, task) for queue, tasks in forecast_input.unknown.items() for task in tasks
            }
            for queue, task, due_ms in _due(forecast_input, unknown):
                self._add(queue, NO_RUN_TIME.format(task=task), due_ms)
        self._runs = forecast_input.few
        self._small_sample_ms: dict[str, dict[str, float]] = {}
        for queue, task, due_ms in (
            _due(forecast_input, forecast_input.few) if forecast_input.few else ()
        ):
            firsts = self._small_sample_ms.setdefault(queue, {})
            firsts[task] = min(due_ms, firsts.get(task, due_ms))

    def _add(self, queue: str, text: str, from_ms: float) -> None:
        firsts = self._first_ms.setdefault(queue, {})
        firsts[text] = min(from_ms, firsts.get(text, from_ms))

    def before(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns the uncertainties of these queues that affect a finish at `end_ms`."""
        found = {
            text
            for queue in queues
            for text, first_ms in self._first_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        return sorted(found)

    def small_sample_warnings(self, end_ms: float | None, queues: Iterable[str]) -> list[str]:
        """Returns a warning that names the tasks with too few runs that affect a finish at
        `end_ms`."""
        found = {
            (self._runs[queue, task], task)
            for queue in queues
            for task, first_ms in self._small_sample_ms.get(queue, {}).items()
            if end_ms is None or first_ms <= end_ms
        }
        named = [
            f"{runs:,} run{'s' if runs > 1 else ''} of {task}"
            for runs, task in sorted(found)[:NAMED_MAX]
        ]
        return [f"the estimate rests on only {', '.join(named)}"] if named else []


def _due(
    forecast_input: ForecastInput, wanted: Container[tuple[str, str]]
) -> Iterator[tuple[str, str, float]]:
    """Yields (queue, task, due time) for the jobs in the `wanted` lanes. Omits waiting jobs that
    are paused or that no worker accepts, because they hold no slot."""
    outlook = forecast_input.outlook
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
