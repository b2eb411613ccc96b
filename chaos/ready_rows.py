"""Lists the jobs that a log entry has made ready, for the checkers and the tests."""

from collections.abc import Iterator

from cluster.machine.effects import Effects
from cluster.machine.tables import Job


def ready_rows(effects: Effects) -> Iterator[Job]:
    """Yields a row for each ready job. Some rows are temporary, so read them immediately."""
    for entry in effects.jobs_ready:
        yield from map(entry.peek, entry.ids())
