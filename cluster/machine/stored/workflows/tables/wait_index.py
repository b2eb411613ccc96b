"""An index of the stored workflows by the events that their steps wait for, now or later."""

import re
from collections.abc import Iterable, Iterator

from cluster.machine.stored.workflows.rows import StepPlan

PLACEHOLDER_START = "{{"
_DATE = re.compile(r"\d{4}-\d\d-\d\d")  # Every placeholder's value begins with a date.


class WaitIndex:
    """The leader fills a date into a name only when the wait begins. Until then, the name stands
    for every name that has the same text before a date."""

    def __init__(self) -> None:
        self.by_key: dict[str, set[tuple[int, int]]] = {}  # (workflow id, step index)

    def add(self, workflow_id: int, plans: Iterable[StepPlan]) -> None:
        for step_index, key in _keys(plans):
            self.by_key.setdefault(key, set()).add((workflow_id, step_index))

    def drop(self, workflow_id: int, plans: Iterable[StepPlan]) -> None:
        for step_index, key in _keys(plans):
            self.by_key[key].remove((workflow_id, step_index))
            if not self.by_key[key]:
                del self.by_key[key]

    def steps_for(self, name: str) -> Iterator[tuple[int, int]]:
        """Yield the steps that may wait for this event, in no defined order."""
        yield from self.by_key.get(name, ())
        for date in _DATE.finditer(name):
            yield from self.by_key.get(name[: date.start()] + PLACEHOLDER_START, ())


def _keys(plans: Iterable[StepPlan]) -> Iterator[tuple[int, str]]:
    for step_index, plan in enumerate(plans):
        if plan.wait is not None and plan.wait.event:
            text, placeholder_start, _ = plan.wait.event.partition(PLACEHOLDER_START)
            yield step_index, text + placeholder_start
