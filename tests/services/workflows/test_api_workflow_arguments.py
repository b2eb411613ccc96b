"""Tests that a workflow is found by its arguments, and shows them, unless they are hidden."""


async def test_only_a_key_that_reads_payloads_finds_and_sees_arguments(tenants):
    for customer in (4711, 47110):
        steps = [{"id": "a", "name": "t", "payload": {"customer": customer}}]
        await tenants("red", "POST", "/v1/workflows", {"name": "w", "steps": steps})
    search = "/v1/workflows?search=customer%3D4711"
    (found,) = (await tenants.get("red", search))["items"]
    path = f"/v1/workflows/{found['id']}?payload=true"
    assert (await tenants.get("red", path))["payload"] == {"customer": 4711}

    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    hidden = await tenants("viewer", "GET", search)
    assert (hidden.json["items"], hidden.headers["X-Quorate-Payloads"]) == ([], "hidden")
    assert (await tenants.get("viewer", path))["payload"] is None
