"""A step or link never silently gets another value than its code suggests."""

from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from quorate import PayloadInvalid, Scheduler, TaskDefinitionError
from quorate.testing import eager


@pytest.fixture
def app() -> Iterator[Scheduler]:
    app = Scheduler(name="shop")
    with eager(app):
        yield app


async def test_a_keyword_that_a_result_would_shadow_is_refused(app: Scheduler) -> None:
    flow = app.workflow("nightly")

    @flow.task
    def backup(dry_run: Any = False) -> Any:
        return 0

    @flow.task(after=backup)
    def purge(dry_run: Any = False) -> Any:
        return dry_run

    with pytest.raises(PayloadInvalid, match="add a parameter backup before it"):
        await flow.submit(dry_run=True)


async def test_a_pipeline_may_use_one_name_for_its_data(
    app: Scheduler, caplog: pytest.LogCaptureFixture
) -> None:
    flow = app.workflow("pipeline")

    @flow.task
    def clean(data: str) -> str:
        return data.strip()

    @flow.task(after=clean)
    def shout(data: str) -> str:
        return data.upper()

    assert await (await flow.submit(" a ")).result() == "A"
    assert not caplog.text
    with pytest.raises(PayloadInvalid, match="rename it to clean"):
        await flow.submit(data=" a ")


@dataclass
class Order:
    is_paid: bool = False


async def test_a_pipeline_passes_on_its_class(
    app: Scheduler, caplog: pytest.LogCaptureFixture
) -> None:
    flow = app.workflow("checkout")

    @flow.task
    def pay(order: Order) -> Order:
        return Order(is_paid=True)

    @flow.task(after=pay)
    def ship(order: Order) -> bool:
        return order.is_paid

    assert await (await flow.submit(order=Order())).result() is True
    assert await (await flow.submit(Order())).result() is True
    assert not caplog.text


async def test_varargs_get_the_previous_result_beside_keywords(app: Scheduler) -> None:
    @app.task
    def price(n: int) -> Decimal:
        return Decimal(n)

    @app.task
    def title(n: int) -> str:
        return f"report {n}"

    @app.task
    def join(*parts: Any, sep: str = ",") -> str:
        return sep.join([*parts, "end"])

    @app.task
    def scale(*amounts: Decimal, by: int) -> Decimal:
        return amounts[0] * by

    @app.task
    def ping() -> None: ...

    async def result(*links: Any) -> Any:
        return await (await app.chain(*links).submit()).result()

    assert await result(title.job(1), join.job()) == "report 1,end"
    assert await result(title.job(1), join.job(sep=";")) == "report 1;end"
    assert await result(price.job(2), scale.job(by=3)) == Decimal(6)
    assert await result(ping.job(), join.job(sep=";")) == "end"
    assert await result(title.job(1), join.job(payload={"sep": ";"})) == "end"


async def test_a_first_step_needs_its_argument(app: Scheduler) -> None:
    flow = app.workflow("load")

    @flow.task
    def load(rows: Any) -> Any:
        return [rows]

    with pytest.raises(PayloadInvalid, match="no value for its parameter rows"):
        await flow.submit()
    assert await (await flow.submit(None)).result() == [None]


async def test_a_link_with_varargs_gets_the_previous_result_first(app: Scheduler) -> None:
    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    @app.task
    def notify(result: Any, *channels: Any) -> Any:
        return [result, *channels]

    @app.task
    def typed(result: int, *channels: str) -> Any:
        return [result, *channels]

    @app.task
    def collect(*values: Any) -> Any:
        return [*values]

    async def after_add(link: Any) -> Any:
        return await (await app.chain(add.job(2, 2), link).submit()).result()

    assert await after_add(notify.job("ops")) == [4, "ops"]
    assert await after_add(notify.job("ops", "dev")) == [4, "ops", "dev"]
    assert await after_add(typed.job(7, "ops")) == [7, "ops"]
    assert await after_add(notify.job(payload=(7, "ops"))) == [7, "ops"]
    assert await after_add(collect.job(payload=(1, 2))) == [1, 2]
    with pytest.raises(TaskDefinitionError, match=r"no parameter before \*values"):
        await after_add(collect.job(1, 2))


async def test_a_group_that_is_too_large_names_the_alternative(app: Scheduler) -> None:
    @app.task
    def ping() -> None: ...

    with pytest.raises(PayloadInvalid, match="each="):
        await app.group(ping.job() for _ in range(1_001)).submit()
