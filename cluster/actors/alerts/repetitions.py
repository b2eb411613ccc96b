"""Finds the backfill or rerun that has made a date late, so that an alert reports it once."""

from cluster.machine.reducers.ledgers.lineage import Date
from cluster.machine.state import State
from cluster.machine.stored.alerts.rows import Cause
from cluster.machine.stored.jobs.lifecycle import COMPLETED


class Repetitions:
    """Valid until the state changes."""

    def __init__(self, state: State) -> None:
        self._ledgers = state.tables.ledgers.by_id
        self._roots: dict[tuple[str, int], Date | None] = {}

    def behind(self, date: Date) -> Cause | None:
        """Return the repetition in which a date has failed, or which has made the date stale."""
        root = self._root(date) if date[1].state == COMPLETED else date
        if root is None:
            return None
        ledger, repeated = root
        reopened_ms = repeated.facts.reopened_ms  # The dates of one rerun reopen together.
        number = reopened_ms or repeated.backfill_id
        was_due = date[1].nominal_ms <= max(repeated.started_ms, reopened_ms)
        if not (number and was_due):
            return None
        return Cause(f"repetition of {ledger.schedule_id}", number, number)

    def _root(self, stale: Date) -> Date | None:
        """Follow a stale date upstream to the first date that is not stale, if a ledger has it."""
        path = []
        date: Date | None = stale
        while date is not None and (cause := date[1].facts.stale_by) is not None:
            key = cause.schedule_id, cause.nominal_ms
            if key in self._roots:
                date = self._roots[key]
                break
            self._roots[key] = None  # This ends a cycle.
            path.append(key)
            ledger = self._ledgers.get(cause.schedule_id)
            interval = ledger.find_date(cause.nominal_ms) if ledger else None
            date = (ledger, interval) if ledger and interval else None
        self._roots.update(dict.fromkeys(path, date))
        return date if date is not stale else None
