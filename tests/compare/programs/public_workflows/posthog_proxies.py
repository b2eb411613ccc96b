"""Modelled on PostHog: a proxy is provisioned in child jobs, which poll for DNS and a certificate.

Version 2 allows the certificate more time, and declares an added step.
"""

from datetime import date

from quorate import Context, EndedJob, RetryLater
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)


@app.task(**OPTIONS)
async def check_dns(domain: str, ctx: Context) -> None:
    if ctx.attempt < 3:
        raise RetryLater(2, f"{domain} has no record")


@app.task(**OPTIONS)
async def create_route(domain: str) -> str:
    effect("proxy", "route", domain)
    return domain


@create_route.undo
async def delete_route(job: EndedJob) -> None:
    effect("proxy", "deleted", job.output)


@app.task(**OPTIONS)
async def certify(domain: str, contact: str) -> date:
    await provider()
    effect("certificate", domain, contact)
    return date(2026, 4, 1)


@app.task(**OPTIONS)
async def provision(domain: str, contact: str, ctx: Context) -> date:
    await ctx.call("dns", check_dns, domain)
    if VERSION == 2:
        ctx.added("audit")
        await ctx.run("audit", effect, "audit", domain)
    route = await ctx.call("route", create_route, domain)
    return await ctx.call("certificate", certify, route, contact, timeout=20 * VERSION)


@scenario(
    incident=[
        "timeout",
        "jobs_retry",
        "jobs_cancel",
        "jobs_change",
        "dlq_merge",
        "jobs_clone",
        "deploy",
        "hotfix_and_retry",
        "plan",
        "killed_node",
    ],
)
async def new_domain(stage: Stage, incident: str) -> None:
    job = await provision.submit("e.shop.example", "ann")
    await undergo(stage, incident, job.id, contact="ben")
