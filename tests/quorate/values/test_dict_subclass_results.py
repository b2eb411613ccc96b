"""A `defaultdict`, `Counter` or `OrderedDict` in an unannotated result reaches a job as a dict."""

from collections import Counter, OrderedDict, defaultdict
from datetime import date
from decimal import Decimal
from typing import Any

import pytest

from quorate import Scheduler
from quorate.testing import eager

DAY = date(2027, 1, 1)
REORDERED = OrderedDict({1: Decimal(1), 2: DAY})
REORDERED.move_to_end(1)


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (Counter("aab"), {"a": 2, "b": 1}),
        (defaultdict(Decimal, {DAY: Decimal("3.30")}), {DAY: Decimal("3.30")}),
        (REORDERED, {2: DAY, 1: Decimal(1)}),
        ({"rows": [defaultdict(Counter, eu=Counter([7]))]}, {"rows": [{"eu": {7: 1}}]}),
    ],
)
async def test_the_next_job_gets_an_equal_dict(result: Any, expected: Any) -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("sales")
    received = []

    @flow.task
    async def totals():
        return result

    @flow.task
    async def report(totals):
        received.append(repr(totals))

    @app.task
    async def count():
        return result

    @app.task
    async def show(value):
        received.append(repr(value))

    with eager(app):
        await (await flow.submit()).result()
        await (await app.chain(count, show).submit()).result()
    assert received == [repr(expected)] * 2
