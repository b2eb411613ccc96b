"""Every queue shows the pause of all queues, also to a tenant."""

from api_fakes import Api
from tenants_rig import Tenants


async def test_a_resumed_queue_says_that_all_queues_are_paused(api: Api, tenants: Tenants) -> None:
    await tenants("red", "POST", "/v1/queues/mail/pause", {})
    await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": "mail"})
    await tenants("cluster", "POST", "/v1/queues/*/pause", {})
    resumed = (await tenants("red", "POST", "/v1/queues/mail/resume", {})).json
    assert (resumed["paused"], resumed["all_paused"]) == (False, True)
    await tenants("cluster", "POST", "/v1/queues/*/resume", {})
    (queue,) = (await tenants.get("red", "/v1/queues"))["items"]
    assert not queue["all_paused"]
