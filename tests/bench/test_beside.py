"""Tests the table and the backlog of bench.beside."""

import json

from bench.beside import Row
from bench.chores import backlog
from bench.steady_traffic import Sample


def row_of(name: str, latencies_ms: list[float]) -> Row:
    return Row(name, samples=[Sample(0.0, each) for each in latencies_ms])


def test_a_row_compares_its_p99_with_the_baseline() -> None:
    baseline = row_of("no chore", [1.0] * 196 + [4.0] * 4)
    row = row_of("search", [2.0] * 196 + [10.0] * 3 + [90.0])
    assert row.line(baseline) == "| search | yes | 0.0 s | 200 | 2.0 ms | 10.0 ms | 90.0 ms | 2.5 |"


def test_a_chore_without_requests_has_no_figures() -> None:
    assert Row("search").line(row_of("no chore", [1.0])) == "| search | yes | 0.0 s | 0 |"


def test_the_backlog_has_the_requested_number_of_distinct_jobs() -> None:
    batches = [json.loads(body) for body in backlog(250, 100)]
    assert [*map(len, batches)] == [100, 100, 50]
    assert len({job["unique_key"] for batch in batches for job in batch}) == 250
