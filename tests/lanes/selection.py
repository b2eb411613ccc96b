"""A pytest plugin that chooses the cases of each test function by their recorded CPU time.

    pytest --cases=quick              # those of `make test`
    pytest --cases=ci                 # those of CI
    pytest --cases=ci --without-quick # those that CI runs after `make test`
    pytest --cases=new                # those without a record

The choice depends only on the committed records, so every machine runs the same cases.
"""

from collections import defaultdict
from collections.abc import Generator

import pytest

from tests.lanes import is_real
from tests.lanes.costs import case_of, function_of, read_costs

QUICK_BUDGET_MS = 80
CI_BUDGET_MS = 300

type Cases = list[pytest.Item]
type Recorded = dict[pytest.Item, int]


def _has(case: pytest.Item, *markers: str) -> bool:
    return any(marker.name in markers for marker in case.iter_markers())


def _sample(cases: Cases, costs: Recorded, budget_ms: int, *, needs_one: bool) -> Cases:
    """Returns the cases that fit into the budget, and those without a record. The order of their
    checksums spreads the choice over all values of all parameters."""
    recorded = sorted((case for case in cases if case in costs), key=case_of)
    fitting = []
    for case in recorded:
        if costs[case] <= budget_ms:
            fitting.append(case)
            budget_ms -= costs[case]
    if needs_one and recorded and not fitting:
        fitting.append(min(recorded, key=costs.get))
    return [*fitting, *new_cases(cases, costs)]


def quick_cases(cases: Cases, costs: Recorded) -> Cases:
    hermetic = [case for case in cases if not is_real(case)]
    is_oracle = any(_has(case, "oracle") for case in hermetic)
    return _sample(hermetic, costs, QUICK_BUDGET_MS, needs_one=is_oracle)


def ci_cases(cases: Cases, costs: Recorded) -> Cases:
    possible = [case for case in cases if _has(case, "in_ci") or not _has(case, "needs_program")]
    required = [case for case in possible if _has(case, "in_ci", "counts_work")]
    sample = _sample(possible, costs, CI_BUDGET_MS, needs_one=True)
    return [*required, *sample, *quick_cases(possible, costs)]


def new_cases(cases: Cases, costs: Recorded) -> Cases:
    return [case for case in cases if case not in costs]


def all_cases(cases: Cases, costs: Recorded) -> Cases:
    return cases


CHOICES = {"quick": quick_cases, "ci": ci_cases, "new": new_cases, "all": all_cases}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cases", choices=CHOICES, default="all", help="choose cases by their cost")
    parser.addoption("--without-quick", action="store_true", help="omit the cases of `make test`")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: Cases) -> Generator[None]:
    """Chooses among the cases that `-m` and `-k` have left."""
    yield
    choose = CHOICES[config.getoption("--cases")]
    omits_quick = config.getoption("--without-quick")
    if choose is all_cases and not omits_quick:
        return
    records = read_costs(config)
    functions: dict[str, Cases] = defaultdict(list)
    for item in items:
        functions[function_of(item)].append(item)
    chosen: set[pytest.Item] = set()
    for function, cases in functions.items():
        record = records.get(function, {})
        costs = {case: record[case_of(case)] for case in cases if case_of(case) in record}
        chosen.update(choose(cases, costs))
        if omits_quick:
            chosen.difference_update(quick_cases(cases, costs))
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]
