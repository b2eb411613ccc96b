"""Who may submit with `on_conflict="cancel_previous"`, and whose jobs that cancels."""

from api_fakes import Api
from tenants_rig import Tenants

JOB = {"name": "t", "unique_key": "k", "on_conflict": "cancel_previous"}


async def test_a_key_cancels_only_the_jobs_that_it_may_cancel(tenants: Tenants) -> None:
    tenants.keys["mail"] = await tenants.key("cluster", role="submitter", queues=["mail"])
    ids = [
        (await tenants(who, "POST", "/v1/jobs", JOB)).json["job_id"] for who in ("cluster", "red")
    ]
    assert (await tenants("blue", "POST", "/v1/jobs", JOB)).status == 201
    assert (await tenants("mail", "POST", "/v1/jobs", JOB | {"queue": "mail"})).status == 201

    async def statuses() -> list[str]:
        return [(await tenants.get("cluster", f"/v1/jobs/{each}"))["status"] for each in ids]

    assert await statuses() == ["pending", "pending"]
    await tenants("red", "POST", "/v1/jobs", JOB)
    assert await statuses() == ["pending", "cancelled"]


async def test_it_cannot_be_combined_with_dependencies(api: Api) -> None:
    first = (await api("POST", "/v1/jobs", JOB)).json["job_id"]
    assert (await api("POST", "/v1/jobs", JOB | {"depends_on": [first]})).code == "validation"
    assert (await api.get(f"/v1/jobs/{first}"))["status"] == "pending"
