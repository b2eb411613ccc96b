"""A support agent: its model costs money at each call, a person decides about large refunds, and
money goes back once, whatever happens to workers and nodes meanwhile.

quorate dev examples.agent:app                                # in one terminal
quorate submit support --payload '{"order": 7}' --wait        # in another
quorate questions list                                        # in a third: it wants an approval
quorate questions answer ID '{"ok": true}'

End the worker with `kill -9` while it works: the next one goes on where it was, and agent-bill.txt
in the folder for temporary files shows that no call was paid twice.
"""

import tempfile
import time
from pathlib import Path
from typing import Literal

import msgspec

from quorate import Context, Scheduler

app = Scheduler(name="support-agent")
FOLDER = Path(tempfile.gettempdir())
ORDERS = {7: 240, 8: 30}  # what was paid for them
ASK_FROM = 100


class Request(msgspec.Struct):
    order: int


class Approval(msgspec.Struct):
    ok: bool


class Wish(msgspec.Struct):
    """What the model wants: to use a tool, or to answer."""

    tool: Literal["find_order", "pay_back", ""]
    answer: str = ""


def ask_model(told: list[str]) -> Wish:
    """In place of a model that is asked over the internet. Each call is billed."""
    with (FOLDER / "agent-bill.txt").open("a") as bill:
        bill.write(f"{told[0]}: call {len(told)}\n")
    time.sleep(0.2)
    if len(told) == 1:
        return Wish("find_order")
    if len(told) == 2:
        return Wish("pay_back")
    return Wish("", f"We have looked into it: {told[-1]}.")


def find_order(order: int) -> str:
    return f"order {order} was paid with {ORDERS[order]} euros"


def pay_back(order: int) -> str:
    """In place of a bank, which knows refunds by a key: if a worker dies before it can save that
    the money is on its way, the next one asks again, and nothing goes out twice."""
    refund = FOLDER / f"agent-refund-{order}.txt"
    if not refund.exists():
        refund.write_text(f"{ORDERS[order]} euros\n")
    return f"{ORDERS[order]} euros are on their way"


TOOLS = {"find_order": find_order, "pay_back": pay_back}


@app.task(max_retries=5)
async def support(request: Request, ctx: Context) -> str:
    order = request.order
    told = [f"Where is my money for order {order}?"]
    while True:
        wish = await ctx.run(("model", len(told)), ask_model, told)
        if not wish.tool:
            return wish.answer
        if wish.tool == "pay_back" and not await is_approved(order, ctx):
            told.append("nobody has approved a refund")
        else:
            told.append(await ctx.run((wish.tool, len(told)), TOOLS[wish.tool], order))


async def is_approved(order: int, ctx: Context) -> bool:
    """Large refunds wait for a person, for two days at most, and without a worker."""
    if ORDERS[order] < ASK_FROM:
        return True
    question = f"Pay {ORDERS[order]} euros back for order {order}?"
    answer = await ctx.ask(question, Approval, timeout="2d")
    return answer is not None and answer.value.ok
