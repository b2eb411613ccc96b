"""A key that is in use is reported before it expires."""

from api_fakes import Api
from tenants_rig import Tenants

DAY_MS = 86_400_000


async def problems(tenants: Tenants, who: str = "cluster") -> list[str]:
    page = await tenants.get(who, "/v1/problems?consistency=linearizable")
    assert "key_expiring" not in [each["kind"] for each in page["items"]]
    return [each["text"] for each in page["notices"] if each["kind"] == "key_expiring"]


async def test_a_key_is_reported_near_its_end_while_it_is_used(api: Api, tenants: Tenants) -> None:
    tenants.keys["w"] = await tenants.key("red", role="worker", expires_seconds=90 * 86_400)
    api.node.wall.advance(82 * DAY_MS)
    await tenants.get("w", "/v1/jobs")
    assert await problems(tenants) == []
    api.node.wall.advance(2 * DAY_MS)
    assert await problems(tenants) == []

    await tenants.get("w", "/v1/jobs")
    (text,) = await problems(tenants)
    assert text.startswith("API key k (")
    assert (await problems(tenants, "red"), await problems(tenants, "blue")) == ([text], [])
    assert b'quorate_key_expires_in_seconds{key="' in api.node.parts.metrics.render()
    api.node.wall.advance(301_000)
    assert await problems(tenants) == []


async def test_the_previous_secret_of_a_rotated_key_is_reported(tenants: Tenants) -> None:
    made = (await tenants("cluster", "POST", "/v1/keys", {"name": "k", "role": "worker"})).json
    tenants.keys["old"] = {"Authorization": f"Bearer {made['key']}"}
    await tenants("cluster", "POST", f"/v1/keys/{made['id']}/rotate", {"overlap_seconds": 40})
    await tenants.get("old", "/v1/jobs")
    (text,) = await problems(tenants)
    assert text.startswith("the previous secret of API key k")
    await tenants("cluster", "DELETE", f"/v1/keys/{made['id']}")
    assert await problems(tenants) == []
