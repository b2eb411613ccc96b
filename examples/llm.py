"""An LLM job with durable steps, streamed tokens, a token budget and an adaptive limit.

python -m examples.llm_provider          # in one terminal: a stand-in for the provider
quorate dev examples.llm:app             # in another
python -m examples.llm                   # in a third: submits 30 articles, and streams the first

`quorate limits list` shows the budget, and `quorate tasks list` how far the answers with status 429
have lowered the concurrency. If a worker dies, the next one pays for no completed step again.
"""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import dataclass

import aiohttp

from quorate import Context, Restart, Scheduler

PROVIDER = os.environ.get("LLM_PROVIDER", "http://127.0.0.1:8090")
MODEL = "small"
TOKENS_MAX = 40  # of one answer

app = Scheduler(name="writer")

# The provider allows 6,000 tokens a minute. Leave room for the jobs that are still running.
app.limit("model", MODEL, rate="5000/m", burst=800)


@dataclass
class Completion:
    text: str
    tokens: int


async def complete(prompt: str, reader: Context | None = None) -> Completion:
    """Calls the model. With a `reader`, it also streams the tokens to those who follow the job."""
    request = {"model": MODEL, "prompt": prompt, "max_tokens": TOKENS_MAX}
    text = ""
    async with aiohttp.request("POST", f"{PROVIDER}/v1/complete", json=request) as response:
        response.raise_for_status()
        async for line in response.content:
            event = json.loads(line)
            if "usage" in event:
                return Completion(text, event["usage"])
            text += event["token"]
            if reader is not None:
                await reader.send(event["token"])
    raise ConnectionError("the model's answer was cut off")


def estimated_tokens(topic: str) -> int:
    """Two answers, of which the first is also a prompt, and the topic in both prompts."""
    return 3 * TOKENS_MAX + 2 * len(topic.split())


@app.task(
    max_retries=10,
    concurrency=16,  # The provider does not say how many calls it takes, so the limit finds out.
    adaptive=True,
    keys={"model": MODEL},
    costs={"model": estimated_tokens},
)
async def write_article(topic: str, ctx: Context) -> str:
    outline = await ctx.run("outline", complete, f"Outline {topic}")
    article = await ctx.run("article", complete, f"{topic}: {outline.text}", ctx)
    ctx.used("model", outline.tokens + article.tokens)  # The real cost replaces the estimate.
    return article.text


async def main() -> None:
    jobs = [await write_article.submit(f"topic {number}") for number in range(30)]
    async for piece in jobs[0].stream():
        if isinstance(piece, Restart):
            print("\n(the step begins again)")
        elif isinstance(piece, str):
            print(piece, end="", flush=True)
    articles = [await job.result() for job in jobs]
    print(f"\n{len(articles)} articles were written")
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
