"""A stand-in for a model provider. It streams the prompt's words back, and bills each call.

Like a real provider, it answers 429 above its rate limit, and now and then when it is overloaded.
"""

import asyncio
import json
from dataclasses import dataclass, field
from itertools import cycle, islice

from aiohttp import web

CALLS_MAX = 25  # in any WINDOW_SECONDS
WINDOW_SECONDS = 10
OVERLOADED_EVERY = 7  # calls
TOKEN_SECONDS = 0.03


@dataclass
class Call:
    """One entry of the provider's ledger."""

    at: float
    user: str
    prompt: str
    refusal: str = ""
    answer: list[str] = field(default_factory=list)
    billed_tokens: int = 0


class Provider:
    def __init__(self) -> None:
        self.calls: list[Call] = []

    def application(self) -> web.Application:
        application = web.Application()
        application.router.add_post("/v1/complete", self.complete)
        return application

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        call = Call(asyncio.get_running_loop().time(), body["user"], body["prompt"])
        self.calls.append(call)
        call.refusal = self.refusal(call)
        if call.refusal:
            return web.Response(text=call.refusal, status=429, headers={"Retry-After": "1"})

        # Like a real model, it never gives the same answer twice.
        words = [f"[{len(self.calls)}]", *call.prompt.split()]
        response = web.StreamResponse()
        await response.prepare(request)
        for word in islice(cycle(words), body["max_tokens"] * 3 // 4):
            await self.think(call)
            call.answer.append(f"{word} ")
            await response.write(json.dumps({"token": call.answer[-1]}).encode() + b"\n")
        call.billed_tokens = len(call.prompt.split()) + len(call.answer)
        await response.write(json.dumps({"usage": call.billed_tokens}).encode() + b"\n")
        return response

    def refusal(self, call: Call) -> str:
        if sum(each.at > call.at - WINDOW_SECONDS for each in self.calls) > CALLS_MAX:
            return "rate limit exceeded"
        return "overloaded" if len(self.calls) % OVERLOADED_EVERY == 0 else ""

    async def think(self, call: Call) -> None:
        await asyncio.sleep(TOKEN_SECONDS)


if __name__ == "__main__":
    web.run_app(Provider().application(), host="127.0.0.1", port=8090)
