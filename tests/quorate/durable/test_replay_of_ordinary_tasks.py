"""A replay must not call a task without steps, because its whole body is a side effect."""

import asyncio
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from quorate import Context, NonRetryable, RetryLater
from quorate.deploys.plan import plan_deploy
from quorate.testing import replay_jobs
from tests.quorate.observed_nodes import ObservedCluster, simulation


@dataclass
class Payout:
    state: str
    reference: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("state", ["running", "pending", "failed", "retried"])
@simulation()
async def test_saved_defaults_do_not_make_a_job_replayable(
    cluster: ObservedCluster, state: str
) -> None:
    app = cluster.app
    payouts = []

    @app.task()
    async def pay(payout: Payout, ctx: Context) -> None:
        payouts.append(payout)
        if state == "running":
            await asyncio.Event().wait()
        if state == "pending" or ctx.attempt > 1:
            raise RetryLater(3600)
        raise NonRetryable("declined")

    await cluster.start_worker()
    job = await app.client.submit("pay", {"state": state})
    await asyncio.sleep(1)
    if state == "retried":
        await app.client.jobs.retry(job.id)
        await asyncio.sleep(1)
    assert payouts
    payouts.clear()

    replays = await replay_jobs(app)
    await plan_deploy(app, app.client, release="v2")
    assert payouts == []
    assert replays == []
