"""The task of `chaos.live.chat`, which streams its output word by word."""

import asyncio

from quorate import Context, Scheduler

app = Scheduler(name="chat")


@app.task(timeout=None)
async def say(words: int, words_per_second: float, ctx: Context) -> int:
    """Streams consecutive numbers at a steady rate, so that readers can detect gaps."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    for number in range(words):
        await ctx.send(number)
        await asyncio.sleep(began + (number + 1) / words_per_second - loop.time())
    return words
