"""Tests that frameworks recognise `submit` and async tasks as coroutine functions."""

from functools import partial, wraps
from inspect import iscoroutinefunction, signature
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from observed_nodes import ObservedNode

from quorate import Context, Scheduler, Task
from quorate.testing import run_task


class Decorator:
    def __call__(self) -> None: ...


@pytest.fixture
def welcome() -> Any:
    @Scheduler(name="shop").task()
    async def welcome(user: int) -> None: ...

    return welcome


def test_only_what_must_be_awaited_is_a_coroutine_function(welcome: Any) -> None:
    @welcome.app.task()
    def plain() -> None: ...

    flow = welcome.app.workflow("signup")

    @flow.task()
    async def step() -> None: ...

    awaited = [welcome, welcome.with_options(delay=1), partial(welcome, 1), step]
    awaited += [plain.submit, plain.submit_many, welcome.app.submit, flow.submit]
    awaited += [welcome.app.chain(plain).submit, welcome.app.group(plain).submit]
    assert [each for each in awaited if not iscoroutinefunction(each)] == []
    blocking = [plain, welcome.submit_sync, wraps(welcome)(lambda: None)]
    blocking += [wraps(welcome.submit)(lambda: None), wraps(welcome)(Decorator())]
    assert not any(map(iscoroutinefunction, blocking))
    assert [*signature(welcome).parameters] == ["user"]


@pytest.mark.parametrize("autospec", [None, True])
async def test_a_mock_can_be_awaited(welcome: Any, autospec: bool | None) -> None:
    for owner in (welcome, Task):
        with mock.patch.object(owner, "submit", autospec=autospec) as submit:
            await welcome.submit(1)
        submit.assert_awaited_once()


def test_the_plain_mock_of_a_task_keeps_the_blocking_methods(welcome: Any) -> None:
    step = welcome.app.workflow("signup").task()(welcome.__wrapped__)
    for original in (welcome, step):
        views = SimpleNamespace(welcome=original)
        with mock.patch.object(views, "welcome") as task:
            task.with_options.return_value.submit_sync.return_value.id = "7"
            assert views.welcome.with_options(delay=1).submit_sync(1).id == "7"


async def test_the_mock_of_a_task_can_be_awaited_if_it_has_a_spec(welcome: Any) -> None:
    views = SimpleNamespace(welcome=welcome)
    with mock.patch.object(views, "welcome", autospec=True) as task:
        await views.welcome(1)
        await views.welcome.submit(2)
    task.assert_awaited_once_with(1)
    task.submit.assert_awaited_once_with(2)


def test_a_mock_with_a_spec_keeps_the_blocking_methods(welcome: Any) -> None:
    task = mock.create_autospec(welcome)
    task.submit_sync.return_value.id = "7"
    assert task.submit_sync(1).id == "7"


async def test_fastapi_runs_them_in_the_background(app: Scheduler, observed: ObservedNode) -> None:
    import httpx
    from fastapi import BackgroundTasks, FastAPI

    called: list[int] = []

    @app.task()
    async def greet(user: int, ctx: Context) -> None:
        called.append(user)

    async def sign_up(background: Any) -> None:
        background.add_task(greet.submit, 1)
        background.add_task(greet, 2)

    sign_up.__annotations__["background"] = BackgroundTasks
    site = FastAPI()
    site.post("/users")(sign_up)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(site)) as browser:
        assert (await browser.post("http://site/users")).status_code == 200
    assert (observed.submitted, observed.job(1)["payload"], called) == (1, 1, [2])


async def test_an_async_task_can_be_declared_under_a_second_name(welcome: Any) -> None:
    @welcome.app.task("old_name")
    @welcome.app.task()
    async def double(number: int, ctx: Context) -> int:
        return 2 * number

    assert await run_task(double, 4) == 8
