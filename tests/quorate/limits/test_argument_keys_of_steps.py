"""Steps and fan-out items get the limit keys that their tasks declare with `Argument`."""

from typing import Any

import pytest

from quorate import Argument, Scheduler, TaskDefinitionError
from quorate.testing import eager

CUSTOMER = {"customer": Argument("customer")}


def keys_and_costs(cluster: Any) -> list[dict[str, tuple[str, int]]]:
    """Returns the limit keys of each job that has any, as the node has recorded them."""
    node = cluster._node
    views = node.call(node.views([int(job.id) for job in cluster.jobs]))
    return [{key.name: (key.value, key.cost) for key in view.keys} for view in views if view.keys]


@pytest.mark.parametrize("form", ["decorator", "task", "name", "repeated"])
async def test_the_items_of_a_fan_out(form: str) -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("nightly")
    limits: dict[str, Any] = {"keys": {**CUSTOMER, "api": "x"}, "costs": {"customer": 5, "api": 2}}

    def bill(customer: str) -> None: ...

    if form == "decorator":
        flow.task(each=["ann", "ben"], **limits)(bill)
    else:
        task = app.task(name="bill", **limits)(bill)
        options = limits if form == "repeated" else {}
        flow.add("bill" if form == "name" else task, each=["ann", "ben"], **options)
    with eager(app) as jobs:
        await flow.submit()
        assert keys_and_costs(jobs.clusters[0]) == [
            {"api": ("x", 2), "customer": (customer, 5)} for customer in ("ann", "ben")
        ]


async def test_a_step_with_a_payload_and_the_links_of_a_chain() -> None:
    app = Scheduler(name="shop")

    @app.task(keys={**CUSTOMER, "api": "x"}, costs={"customer": 5, "api": 2})
    def visit(customer: str) -> str:
        return customer + "+"

    flow = app.workflow("once")
    flow.add(visit, payload="cem")
    with eager(app) as jobs:
        await flow.submit()
        await app.chain(visit.job("ann"), visit).submit()
        assert keys_and_costs(jobs.clusters[0]) == [
            {"api": ("x", 2), "customer": (customer, 5)} for customer in ("cem", "ann", "ann+")
        ]


@pytest.mark.parametrize(
    ("declared", "of_step", "message"),
    [
        ({"keys": {"customer": lambda customer: customer}}, {}, r"compute its keys\['customer'\]"),
        ({"keys": CUSTOMER, "costs": {"customer": len}}, {}, r"compute its costs\['customer'\]"),
        ({}, {"keys": {"customer": len}}, r"compute its keys\['customer'\]"),
        ({}, {"keys": CUSTOMER}, r"Put Argument\('customer'\)"),
        ({"keys": CUSTOMER}, {"keys": CUSTOMER, "costs": {"customer": 3}}, "the key's cost"),
    ],
)
async def test_what_the_cluster_cannot_read_is_refused_by_name(
    declared: dict[str, Any], of_step: dict[str, Any], message: str
) -> None:
    app = Scheduler(name="shop")

    @app.task(**declared)
    def bill(customer: str) -> None: ...

    flow = app.workflow("nightly")
    flow.add(bill, each=["ann"], **of_step)
    with eager(app), pytest.raises(TaskDefinitionError, match=message):
        await flow.submit()
