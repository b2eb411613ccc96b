"""Who takes an answer that is a second old shares it with others; nobody else does."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from cluster.api.access.principals import ANYBODY, PRINCIPAL
from cluster.api.http.response_cache import ResponseCache

OLD = {"Cache-Control": "max-age=1"}


class Asked:
    """Counts what had to be answered anew."""

    def __init__(self, status: int = 200) -> None:
        self.shared = ResponseCache()
        self.count = 0
        self.status = status

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.count += 1
        await asyncio.sleep(0)
        return web.Response(text=f"{self.count}", status=self.status, headers={"X-Own": "a"})

    async def __call__(self, path: str = "/a", **headers: str) -> str | None:
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        request = make_mocked_request("GET", path, named)
        answer = await self.shared.middleware(request, self.answer)
        assert isinstance(answer, web.Response)
        assert answer.headers["X-Own"] == "a"
        return answer.text


async def test_twenty_pages_cost_what_one_costs() -> None:
    ask = Asked()
    assert set(await asyncio.gather(*(ask(**OLD) for _ in range(20)))) == {"1"}
    assert await ask("/b", **OLD) == "2"
    assert ask.count == 2


async def test_who_does_not_say_so_gets_a_new_answer() -> None:
    ask = Asked()
    for headers in (OLD, {}, {"Cache-Control": "no-cache"}, {"Cache-Control": "max-age=0"}):
        await ask(**headers)
    assert ask.count == 4


async def test_answers_are_not_for_others() -> None:
    ask = Asked()
    await ask(**OLD)
    token = PRINCIPAL.set(ANYBODY._replace(id="k2"))
    assert await ask(**OLD) == "2"
    PRINCIPAL.reset(token)


@pytest.mark.parametrize("status", [404, 503])
async def test_refusals_are_not_kept(status: int) -> None:
    ask = Asked(status)
    assert [await ask(**OLD), await ask(**OLD)] == ["1", "2"]
