"""Modelled on Zulip: activity events are merged in batches, and written with one statement.

A malformed event must not cost the other events of its batch.
"""

from collections import Counter
from typing import NotRequired, TypedDict

from quorate import Batch, NonRetryable
from tests.compare.incidents import OPTIONS, blocking_provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


class Visit(TypedDict):
    user: int
    at: float
    client: NotRequired[str]


@app.task(batch=Batch(size=4, wait=2), **OPTIONS)
def record(visits: list[Visit]) -> list[int | Exception]:
    blocking_provider()
    counts = Counter(visit["user"] for visit in visits)
    effect("upsert", sorted(counts.items()))
    return [visit["user"] or NonRetryable("unknown user") for visit in visits]


@scenario(
    incident=[
        "automatic_retry",
        "timeout",
        "jobs_cancel",
        "dlq_merge",
        "dlq_replay",
        "deploy",
        "killed_worker",
    ],
)
async def one_batch(stage: Stage, incident: str) -> None:
    jobs = await record.submit_many([Visit(user=user, at=1.5) for user in (1, 2, 2, 3)])
    await undergo(stage, incident, jobs[0].id, user=9)


@scenario()
async def malformed_events(stage: Stage) -> None:
    for user in (1, 0, "ann", 2):
        await stage.client.submit("record", {"user": user, "at": 2, "realm": "chat"})
    await stage.start_worker(slots=1)
    await stage.settle()
