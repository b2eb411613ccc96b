"""The durable functions of `chaos.live.functions`. They log their side effects to a file."""

import asyncio
import os
from hashlib import sha256
from pathlib import Path

from quorate import Context, Scheduler

app = Scheduler(name="functions")
BOOK = Path(os.environ.get("FUNCTIONS_BOOK", "functions.txt"))
RELEASE = int(os.environ.get("FUNCTIONS_RELEASE", "1"))
CALL_S = float(os.environ.get("FUNCTIONS_CALL_S", "0.05"))  # per LLM call


def note(*words: object) -> None:
    """Appends one line atomically."""
    with BOOK.open("ab", buffering=0) as book:
        book.write(f"{' '.join(map(str, words))}\n".encode())


def answer_of(agent: str, number: int, before: str) -> str:
    return sha256(f"{agent} {number} {before}".encode()).hexdigest()[:16]


async def ask_model(agent: str, number: int, before: str) -> str:
    """Simulates an LLM call, which is billed when it starts."""
    note("bill", agent, number, os.getpid())
    await asyncio.sleep(CALL_S)
    return answer_of(agent, number, before)


@app.task(max_retries=5)
async def research(agent: str, calls: int, ctx: Context) -> str:
    answer = ""
    for number in range(calls):
        answer = await ctx.run(("model", number), ask_model, agent, number, answer)
    return answer


async def pay(order: int, step: str) -> str:
    note(step, order)
    return f"{step} {order}"


@app.task(max_retries=5)
async def order(number: int, ctx: Context) -> list[str]:
    """Release 1 reserves, notifies, waits for the payment and ships. Release 2 renames the
    reservation step, drops the notification, and packs before it ships."""
    old, new = ("reserve", number), ("allocate", number)
    if RELEASE == 1:
        done = [await ctx.run(old, pay, number, "reserve")]
        done.append(await ctx.run("notify", pay, number, "notify"))
    else:
        ctx.renamed(old, new)
        done = [await ctx.run(new, pay, number, "reserve")]
        ctx.removed("notify")
    paid = await ctx.event("paid", f"paid:{number}", timeout="30d")
    done.append("paid" if paid else "unpaid")
    if RELEASE == 2:
        done.append(await ctx.run("pack", pay, number, "pack"))
    done.append(await ctx.run("ship", pay, number, "ship"))
    return done


@app.task(max_retries=5)
async def approve(number: int, ctx: Context) -> str:
    answer = await ctx.ask(f"Approve {number}?", bool, timeout="7d")
    if answer is None:
        return "expired"
    return "approved" if answer.value else "refused"
