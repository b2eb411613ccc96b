"""Tests the response cache, which serves only requests that send `Cache-Control: max-age`."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from cluster.api.http.response_cache import ResponseCache
from cluster.services.access.principals import ANYBODY, PRINCIPAL

OLD = {"Cache-Control": "max-age=1"}


class Asked:
    """A handler behind a `ResponseCache` that counts how often it is called."""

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


async def test_concurrent_requests_share_one_response() -> None:
    ask = Asked()
    assert set(await asyncio.gather(*(ask(**OLD) for _ in range(20)))) == {"1"}
    assert await ask("/b", **OLD) == "2"
    assert ask.count == 2


async def test_a_request_without_max_age_gets_a_fresh_response() -> None:
    ask = Asked()
    for headers in (OLD, {}, {"Cache-Control": "no-cache"}, {"Cache-Control": "max-age=0"}):
        await ask(**headers)
        await asyncio.sleep(0.001)
    assert ask.count == 4


async def test_responses_are_not_shared_between_keys() -> None:
    ask = Asked()
    await ask(**OLD)
    token = PRINCIPAL.set(ANYBODY._replace(id="k2"))
    assert await ask(**OLD) == "2"
    PRINCIPAL.reset(token)


@pytest.mark.parametrize("status", [404, 503])
async def test_refusals_are_not_kept(status: int) -> None:
    ask = Asked(status)
    assert [await ask(**OLD), await ask(**OLD)] == ["1", "2"]
