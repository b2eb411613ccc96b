"""Compares the Python calls of one job in each role with the counts that are recorded."""

import pytest

from bench.cost.recorded import count_calls, recorded_calls

RISE_MAX = 1.03


@pytest.mark.real
def test_no_role_makes_more_python_calls_than_recorded() -> None:
    counted, recorded = count_calls(), recorded_calls()
    assert counted.keys() == recorded.keys()
    assert min(counted.values()) > 10, "the meter has missed a role's work"
    risen = {
        name: f"{calls} calls, recorded {recorded[name]}"
        for name, calls in counted.items()
        if calls > recorded[name] * RISE_MAX
    }
    assert risen == {}, (
        "`python -m bench.cost --meter calls --scenario 4 --profile 500` lists the calls. If the "
        "new work is necessary, run `python -m bench.cost --record`."
    )
