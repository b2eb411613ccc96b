"""Modelled on Sentry: a project's notifications are collected and mailed as one digest.

A durable function with a mailbox collects them, and ends after a quiet period.
"""

from collections import Counter

from quorate import BeginAgain, Context
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)


async def mail(project: str, issues: Counter[str]) -> None:
    await provider()
    effect("digest", project, sorted(issues.items()))


@app.task(**OPTIONS)
async def digest(project: str, ctx: Context, sent: int = 0) -> int:
    issues: Counter[str] = Counter()
    while message := await ctx.receive(("issue", issues.total()), str, timeout=4 * VERSION):
        issues[message.payload] += 1
        if issues.total() == 3:
            break
    if not issues:
        return sent
    await ctx.run("mail", mail, project, issues)
    raise BeginAgain({"project": project, "sent": sent + 1})


@scenario(incident=["jobs_retry", "dlq_merge", "deploy", "killed_node"])
async def storm(stage: Stage, incident: str) -> None:
    for issue in ("disk", "disk", "login", "cache"):
        sent = await app.messages.send(digest.job("api", key="api"), issue)
    await undergo(stage, incident, sent.job_id, project="backend")
