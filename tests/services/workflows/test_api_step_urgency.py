"""Tests priority inheritance: a step gets the priority of a more urgent step that waits for it."""

from api_fakes import Api


async def test_steps_are_as_urgent_as_what_waits_for_them(api: Api) -> None:
    steps = [
        {"id": "read", "name": "t", "priority": 8},
        {"id": "side", "name": "t", "priority": 9},
        {"id": "pause", "wait_for": {"seconds": 1}, "after": ["read"]},
        {"id": "alarm", "name": "t", "priority": 2, "after": ["pause"]},
        {"id": "log", "name": "t", "priority": 7, "after": ["alarm", "side"]},
    ]
    await api("POST", "/v1/workflows", {"name": "w", "steps": steps})
    jobs = (await api.get("/v1/jobs"))["items"]
    assert sorted(job["priority"] for job in jobs) == [2, 7]
