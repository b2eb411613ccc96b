"""The invariants of `quarters`, which compare the lists of dates with the tables and incidents."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from itertools import pairwise

from chaos.sim.quarter_pipelines import CENTS, REPORT, SALES, SLICES, Rows, Warehouse, hours_between
from quorate.wire.schedules import RunDate

Dates = Mapping[str, Sequence[RunDate]]  # by pipeline, oldest first


def hours_of(run: RunDate) -> range:
    return hours_between(run.interval_start, run.interval_end)


def part_of(pipeline: str, run: RunDate) -> object:
    return hours_of(run).start if pipeline == SLICES else run.date


def is_green(run: RunDate) -> bool:
    return run.status == "completed" and not (run.is_stale or run.is_skipped)


def check_list(pipeline: str, runs: Sequence[RunDate]) -> None:
    """Checks that the intervals join, and that each one without a success has a reason."""
    for one, other in pairwise(runs):
        assert one.interval_end == other.interval_start, f"gap or overlap before {other.date}"
        step = date.fromisoformat(other.date) - date.fromisoformat(one.date)
        assert pipeline != SALES or step == timedelta(1), (
            f"the list has {other.date} after {one.date}"
        )
    for each in runs:
        if each.status != "running" and not is_green(each):
            assert each.text and each.reason != "unrecorded", f"{each.date} has no reason"


def check_rows(warehouse: Warehouse, dates: Dates) -> None:
    """Checks that a green date that is not stale holds exactly the right rows."""
    for pipeline, runs in dates.items():
        for run in filter(is_green, runs):
            stored = warehouse.read(pipeline, [part_of(pipeline, run)])
            right = _right_rows(warehouse, dates, pipeline, run)
            assert right in (stored, None), f"{pipeline} {run.date} is green with wrong rows"


def _right_rows(warehouse: Warehouse, dates: Dates, pipeline: str, run: RunDate) -> Rows | None:
    """Returns the rows that follow from the source, or None if the operator has accepted others."""
    hours = hours_of(run)
    if pipeline == REPORT and any(
        each.is_skipped and hours.start < hours_of(each).stop and hours_of(each).start < hours.stop
        for each in dates[SALES]
    ):
        return None
    factor = 1 if pipeline == SLICES else CENTS
    return [(hour, amount * factor) for hour, amount in warehouse.source(hours)]


def check_balances(warehouse: Warehouse, sales: Sequence[RunDate]) -> None:
    """Checks that each green balance builds on the previous date as that is now."""
    for previous, run in pairwise(sales):
        if is_green(run) and not previous.is_skipped:
            total = sum(amount for _, amount in warehouse.read(SALES, [run.date]))
            right = warehouse.balances.get(previous.date, 0) + total
            assert is_green(previous) and warehouse.balances[run.date] == right, (
                f"{run.date} ran before the previous date"
            )


def unfinished(runs: Sequence[RunDate], created: datetime, now: datetime) -> Iterator[RunDate]:
    """Yields the due dates that are neither green nor skipped, nor under way in good time."""
    for run in runs:
        assert run.interval_start is not None and run.interval_end is not None
        if is_green(run) or run.is_skipped:
            continue
        is_due = run.interval_end >= created
        if run.status == "running" or (run.status == "missing" and run.is_queued):
            grace = max(run.interval_end - run.interval_start, timedelta(1))
            if is_due and not run.first_succeeded_at and now > run.interval_end + grace:
                yield run
        elif is_due or run.status != "missing":
            yield run
