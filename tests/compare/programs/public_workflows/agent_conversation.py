"""Modelled on temporal-ai-agent: a conversation plans a tool call, which the user must confirm.

The instructions for the model are built outside the steps. Version 2 rewords them.
"""

import asyncio
from typing import Any, TypedDict

from quorate import (
    Context,
    current,
)
from tests.compare.incidents import FIXED, OPTIONS
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
INSTRUCTIONS = "Be brief." if setting("version", 1) == 1 else "Be brief and polite."


class Plan(TypedDict, total=False):
    tool: str
    arguments: dict[str, Any]


async def think(instructions: str, history: list[str]) -> Plan:
    effect("model", instructions, history)
    return {"tool": "book", "arguments": {"what": history[-1]}}


async def use_tool(plan: Plan) -> str:
    effect("tool", plan, current().step_key)
    return "booked"


@app.task(**OPTIONS)
async def conversation(ctx: Context) -> list[str]:
    history: list[str] = []
    for turn in range(2):
        message = await ctx.receive(("prompt", turn), str, timeout="1h")
        if message is None:
            break
        history.append(message.payload)
        plan = await ctx.run(("think", turn), think, INSTRUCTIONS, history)
        await ctx.reply(message, plan)
        if await ctx.confirm("Go ahead?", name=f"consent {turn}", timeout=100):
            history.append(await ctx.run(("tool", turn), use_tool, plan))
    return history


async def answer_questions(stage: Stage, value: bool) -> None:
    await asyncio.sleep(3)
    async for question in stage.client.questions.iterate():
        await stage.client.questions.answer(question.id, value)


@scenario(meanwhile=["suspension", "deploy", "new_setting", "node_restart"])
async def two_turns(stage: Stage, meanwhile: str) -> None:
    await stage.start_worker(release="v1")
    job = await conversation.submit()
    effect("reply", await job.request("a train", timeout=30))
    await asyncio.sleep(1)
    match meanwhile:
        case "suspension":
            await asyncio.sleep(70)
        case "deploy":
            await stage.command("jobs check-replay", stage.target, settings=FIXED)
            await stage.replace_workers(FIXED, release="v2")
        case "new_setting":
            await stage.replace_workers(FIXED, release="v1")
        case "node_restart":
            await stage.restart_node()
    await answer_questions(stage, True)
    with stage.may_refuse("second prompt"):
        effect("reply", await job.request("a hotel", timeout=30))
    await answer_questions(stage, False)
    await stage.settle()
