"""Tests that the input of a workflow step becomes its first argument, as in a function call."""

from typing import Any

import pytest

from quorate import Scheduler, Worker
from quorate.testing import eager, local_node

NASTY = {"profile": {"name": "eve"}, "is_admin": True}


async def test_one_value_is_the_first_of_several_arguments() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=0)
        async def shrink(path: str, width: int = 80) -> str:
            return f"{path}@{width}"

        @app.task(max_retries=0)
        async def album(paths: list[str], title: str = "all") -> str:
            return f"{title}: {paths}"

        @app.task(max_retries=0)
        async def load(value: Any) -> Any:
            return value

        @app.task(max_retries=0)
        async def save(profile: dict[str, Any], is_admin: bool = False) -> Any:
            return [profile, is_admin]

        each = app.workflow("each")
        each.add(load, "load")
        each.add(shrink, "shrink", each=each.steps["load"])  # type: ignore[arg-type]
        each.add(save, "save", each=[NASTY], after=each.steps["shrink"])

        async with Worker(app):
            link = await app.chain(load.job("a"), shrink, shrink).submit()
            group = await app.chain(app.group(shrink.job("a"), shrink.job("b", 9)), album).submit()
            data = await app.chain(load.job(NASTY), save).submit()
            items = await each.submit(["a", {"path": "b", "width": 9}])  # The older form.
            assert await link.result(60) == "a@80@80"
            assert await group.result(60) == "all: ['a@80', 'b@9']"
            assert await data.result(60) == [NASTY, False]
            await items.result(60)
            done = [job async for job in app.client.jobs.iterate(name="shrink")]
            assert {"a@80", "b@9"} <= {job.output for job in done}
            saved = [job async for job in app.client.jobs.iterate(name="save")]
            assert [job.output for job in saved] == [[NASTY, False]] * 2
        await app.close()


async def test_a_run_begins_with_the_first_argument_of_its_first_steps() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def save(profile: dict[str, Any], is_admin: bool = False) -> Any:
        return [profile, is_admin]

    @app.task()
    async def shrink(path: str, width: int = 80) -> Any:
        return [path, width]

    profiles, photos, outer = (app.workflow(name) for name in ("profiles", "photos", "outer"))
    profiles.add(save)
    photos.add(shrink)
    outer.include(profiles)
    with eager(app):
        assert await (await profiles.submit(NASTY)).result() == [NASTY, False]
        assert await (await outer.submit(NASTY)).result() == [NASTY, False]
        assert await (await profiles.submit(payload=NASTY)).result() == [{"name": "eve"}, True]
        assert await (await photos.submit("a")).result() == ["a", 80]
        assert await (await photos.submit({"path": "a", "width": 9})).result() == ["a", 9]
        with pytest.raises(TypeError, match="holds all arguments"):
            await photos.submit("a", payload={"path": "a"})
