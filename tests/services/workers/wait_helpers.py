"""Lets one job wait for others over the API."""

from typing import Any

from api_fakes import Answer, Api


async def wait(api: Api, waiter: str, **target: Any) -> Answer:
    return await api("PUT", f"/v1/jobs/{waiter}/waits", {"attempt": 1, **target})


async def refusal(api: Api, waiter: str, **target: Any) -> str:
    answer = await wait(api, waiter, **target)
    assert (answer.status, answer.code) == (409, "lock_circle")
    detail: str = answer.json["detail"]
    return detail.removeprefix(f"job {waiter} would wait for ever: ")
