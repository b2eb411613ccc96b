"""Finds the schedules whose ledgers may mention an event."""

from collections.abc import Iterable

SLACK = 100  # Names that a schedule can add before its first clean-up.


class EventIndex:
    """Schedule ids by event name. It only narrows a search, so it may list too many schedules, and
    may differ between nodes."""

    def __init__(self) -> None:
        self._schedules: dict[str, tuple[str, ...]] = {}
        self._names: dict[str, list[str]] = {}
        self._limits: dict[str, int] = {}

    def schedules(self, name: str) -> list[str]:
        return sorted(self._schedules.get(name, ()))

    def add(self, schedule_id: str, name: str, all_names: Iterable[str]) -> None:
        """Add a name. Whenever the schedule's names have doubled, `all_names` replaces them."""
        self._add(schedule_id, name)
        if len(self._names[schedule_id]) > self._limits.get(schedule_id, SLACK):
            self.reset(schedule_id, all_names)

    def reset(self, schedule_id: str, names: Iterable[str] = ()) -> None:
        self._limits.pop(schedule_id, None)
        for name in self._names.pop(schedule_id, ()):
            if others := tuple(each for each in self._schedules.pop(name) if each != schedule_id):
                self._schedules[name] = others
        for name in names:
            self._add(schedule_id, name)
        if schedule_id in self._names:
            self._limits[schedule_id] = 2 * len(self._names[schedule_id]) + SLACK

    def _add(self, schedule_id: str, name: str) -> None:
        if schedule_id not in (known := self._schedules.get(name, ())):
            self._schedules[name] = (*known, schedule_id)
            self._names.setdefault(schedule_id, []).append(name)
