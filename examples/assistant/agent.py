"""The worker's code: a model call with limits, and the durable agent that uses it."""

import json
import os
from uuid import UUID

import aiohttp

from quorate import BudgetSpent, Context, Scheduler

from .database import SentMail, Session

PROVIDER = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8090")
ANSWER_TOKENS_MAX = 40

app = Scheduler(name="assistant")

# Each plan is a limit key, and its values are the customers.
app.limit("free", budget="400/month", when_spent="fail")
app.limit("paid", budget="100000/d")


@app.task(rate="2/s", max_retries=10, timeout="5m")  # The provider allows 25 calls in 10 seconds.
async def complete(ctx: Context, customer: str, plan: str, prompt: str) -> str:
    request = {"user": customer, "prompt": prompt, "max_tokens": ANSWER_TOKENS_MAX}
    text = ""
    async with aiohttp.request("POST", f"{PROVIDER}/v1/complete", json=request) as response:
        response.raise_for_status()  # After a 429, the retry waits for Retry-After.
        async for line in response.content:
            event = json.loads(line)
            if "usage" in event:
                ctx.used(plan, event["usage"])  # The real cost replaces the estimate.
                return text
            text += event["token"]
            await ctx.send(event["token"])
    raise ConnectionError("the model's answer was cut off")


async def send(mail_id: UUID, text: str, approved_by: str) -> None:
    """Stands for sending the mail. A step can run twice, so it writes the row by its id."""
    async with Session.begin() as session:
        await session.merge(SentMail(id=mail_id, text=text, approved_by=approved_by))


@app.task
async def write_mail(mail_id: UUID, customer: str, plan: str, topic: str, ctx: Context) -> str:
    async def ask_model(step: str, prompt: str) -> str:
        estimate = len(prompt.split()) + ANSWER_TOKENS_MAX
        limits = {"keys": {plan: customer}, "costs": {plan: estimate}}
        with ctx.streaming():
            text = await ctx.call(step, complete, customer, plan, prompt, **limits)
        await ctx.publish(step, text)  # Streamed tokens are not stored, but this text is.
        return text

    try:
        outline = await ask_model("outline", f"Outline a mail about {topic}")
        draft = await ask_model("draft", f"Write a mail from {outline}")
    except BudgetSpent:
        return "budget spent"
    approval = await ctx.ask("Send this mail?", bool, timeout="2d", name="approval")
    if approval is None or not approval.value:
        return "discarded"
    await ctx.run("send", send, mail_id, draft, approval.by)
    return "sent"
