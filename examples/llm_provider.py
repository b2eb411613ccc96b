"""A stand-in for an LLM provider, for `llm.py`. It streams made-up tokens, and bills each call.

Like a real provider, it answers 429 if it has too many calls at once, or too many tokens a minute.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from itertools import cycle, islice

from aiohttp import web

CALLS_AT_ONCE = 4
TOKENS_PER_MINUTE = 6_000
TOKEN_SECONDS = 0.01
WORDS = ("Every ", "job ", "waits ", "for ", "its ", "turn. ")


class Provider:
    def __init__(self) -> None:
        self.running = 0
        self.bill: list[tuple[float, str, int]] = []  # the time, prompt and tokens of each call
        self.refused = Counter[str]()  # by reason

    def application(self) -> web.Application:
        application = web.Application()
        application.router.add_post("/v1/complete", self.complete)
        return application

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        answer = [*islice(cycle(WORDS), body["max_tokens"] * 3 // 4)]
        tokens = len(body["prompt"].split()) + len(answer)
        now = asyncio.get_running_loop().time()
        if self.running >= CALLS_AT_ONCE:
            return self._refuse("too many calls")
        if tokens + sum(used for at, _, used in self.bill if at > now - 60) > TOKENS_PER_MINUTE:
            return self._refuse("too many tokens")
        self.bill.append((now, body["prompt"], tokens))
        self.running += 1
        try:
            response = web.StreamResponse()
            await response.prepare(request)
            for token in answer:
                await asyncio.sleep(TOKEN_SECONDS)
                await response.write(json.dumps({"token": token}).encode() + b"\n")
            await response.write(json.dumps({"usage": tokens}).encode() + b"\n")
            return response
        finally:
            self.running -= 1

    def _refuse(self, reason: str) -> web.Response:
        self.refused[reason] += 1
        return web.json_response({"error": reason}, status=429)


if __name__ == "__main__":
    web.run_app(Provider().application(), host="127.0.0.1", port=8090)
