"""Checks whether any worker meets a job's requirements."""

from heapq import nsmallest
from itertools import islice

from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.workers.capability_labels import REQUIRED, explanation
from quorate.wire.parsing.app_release_label import RELEASE_LABEL


def amount_text(amount: int) -> str:
    """Format an amount in thousandths as a decimal number."""
    return f"{amount // AMOUNT_SCALE}.{amount % AMOUNT_SCALE:03d}".rstrip("0").rstrip(".")


# Checks whether any registered worker meets a job's requirements, and explains why none does.

NO_RELEASE = "no worker of release "
SAMPLE_VALUES_MAX = 5
SORTED_VALUES_MAX = 100


class RequirementChecker:
    """Checks requirements against the workers of one queue and task. Reuse an instance for a whole
    list of jobs, because it caches its samples of labels."""

    def __init__(self, state: State, queue: str, name: str) -> None:
        self._workers = state.tables.workers.active
        self._reservations = state.tables.job_keys.reservations
        self._lane = queue, name
        self._workers.follow_deploys(state)
        self._label_samples: dict[str, str] = {}

    def find(self, wants: Wants) -> tuple[str, bool]:
        """Return why no worker can ever meet the requirements ("" if one can), and whether one has
        room now."""
        serving = self._workers.serving(*self._lane)
        suitable = self._workers.suitable(wants, serving)
        if not suitable:
            return self._describe_unmet(wants, serving), False
        suitable, reason = self._workers.admitted(self._lane, wants, suitable)
        if not suitable:
            return reason, False
        return "", bool(self._workers.with_room(wants, suitable, self._reservations))

    def _describe_unmet(self, wants: Wants, serving: int) -> str:
        """Describe the first requirement that no worker in the set `serving` meets."""
        for name, value in wants.requires:
            if not serving & self._workers.labelled((name, value)):
                if name in REQUIRED:
                    return REQUIRED[name]
                other_values = self._sample_values(name, serving)
                if name == RELEASE_LABEL:
                    available = (
                        f"; the available workers have {other_values}" if other_values else ""
                    )
                    return f"{NO_RELEASE}{value} yet{available}"
                detail = (
                    f"the available workers have {name}={other_values}"
                    if other_values
                    else "no available worker has that label"
                )
                return f"it requires a worker with {name}={value}, and {detail}"
        for name, value in wants.avoids:
            if not serving & ~self._workers.labelled((name, value)):
                text = f"it avoids workers with {name}={value}, and there is no other worker"
                return explanation(name) or text
        for name, amount in wants.resources:
            max_amount = self._workers.offered.largest(name, serving)
            if max_amount < amount:
                available = f"more than {amount_text(max_amount)}" if max_amount else "any"
                return f"it needs {amount_text(amount)} {name}, and no worker has {available}"
        return "no single worker has all that it needs"

    def _sample_values(self, name: str, serving: int) -> str:
        """List a few of the values that the workers have for this label."""
        if name not in self._label_samples:
            by_value = self._workers.by_label.get(name, {})
            served = (value for value, workers in by_value.items() if workers & serving)
            values = islice(served, SORTED_VALUES_MAX)
            self._label_samples[name] = ", ".join(nsmallest(SAMPLE_VALUES_MAX, values))
        return self._label_samples[name]
