"""The tasks that `main.ts` calls. Run these commands in this folder:

    quorate worker chat:app
    npm install
    quorate apps show chat --contracts | node generate.mjs > tasks.json
    npx openapi-typescript tasks.json --empty-objects-unknown -o tasks.d.ts
    npx tsc
    node dist/main.js http://127.0.0.1:8001,http://127.0.0.1:8002,http://127.0.0.1:8003 "a b c"

Kill the leader while the words arrive: each word is still printed once.
"""

import asyncio
from dataclasses import dataclass

from quorate import Argument, Context, Scheduler

app = Scheduler(name="chat")


@dataclass
class Question:
    customer: str
    text: str


@dataclass
class Usage:
    words: int


async def think(word: str) -> str:
    """Stands in for a language model."""
    await asyncio.sleep(0.5)
    return word.upper()


@app.task(keys={"customer": Argument("question.customer")})
async def answer(question: Question, ctx: Context) -> Usage:
    async def say(word: str) -> None:
        await ctx.send(await think(word))

    words = question.text.split()
    for index, word in enumerate(words):
        await ctx.run(("word", index), say, word)  # The next worker skips the saved steps.
    return Usage(len(words))


@app.task
async def price(usage: Usage, cents_per_word: int = 2) -> int:
    return usage.words * cents_per_word
