"""Modelled on Polar: a purchase submits one job for each benefit, and passes its scope on.

A provider's error says how long the retry must wait.
"""

from uuid import UUID

from quorate import current
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


class Throttled(Exception):
    retry_after_seconds = 7


@app.task(name="perk.apply", **OPTIONS)
async def apply(customer: UUID, perk: str, scope: dict[str, int]) -> None:
    effect(f"perk {perk}", customer, scope)
    if perk == "chat" and current().attempt == 1:
        raise Throttled


@app.task(name="perk.distribute", **OPTIONS)
async def distribute(customer: UUID, perks: frozenset[str], scope: dict[str, int]) -> int:
    for perk in sorted(perks):
        key = f"{current().job_id}/{perk}"
        job = await apply.submit(customer, perk, scope, key=key, delay=3)
        effect("submitted", perk, job.is_new)
    await provider()
    return len(perks)


@scenario(incident=["automatic_retry", "jobs_cancel", "dlq_merge", "jobs_clone"])
async def purchase(stage: Stage, incident: str) -> None:
    job = await distribute.submit(UUID(int=5), frozenset({"chat", "files"}), {"order": 12})
    await undergo(stage, incident, job.id, perks=["chat", "files", "licence"])
