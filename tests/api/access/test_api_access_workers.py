"""Tests that workers authenticate when they connect, and can finish jobs after a key expires."""

import asyncio
from typing import Any

import msgspec
import pytest
from aiohttp import ServerDisconnectedError, WSMsgType, WSServerHandshakeError
from api_fakes import Api, until

from cluster.api.auth import auth_middleware
from quorate.wire.frames import SUBPROTOCOL

OFFER = {
    "speaks": ["all_reports"],
    "name": "w",
    "slots": 4,
    "queues": ["default"],
    "tasks": ["t"],
    "labels": {},
}


class Worker:
    """A WebSocket client that speaks the worker protocol."""

    def __init__(self, socket: Any) -> None:
        self.socket = socket

    async def say(self, *frame: Any) -> None:
        await self.socket.send_bytes(msgspec.msgpack.encode(frame))

    async def hear(self, *kinds: str) -> Any:
        """Returns the next frame of one of these kinds, or None when the connection closes."""
        while (message := await self.socket.receive()).type is WSMsgType.BINARY:
            frame = msgspec.msgpack.decode(message.data)
            if frame[0] in kinds:
                return frame
        return None


async def connected(api: Api, key: str = "") -> Worker:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    worker = Worker(
        await api.client.ws_connect("/v1/workers/stream", protocols=(SUBPROTOCOL,), headers=headers)
    )
    await worker.say("register", OFFER)
    assert (await worker.hear("registered"))[1].startswith("w")
    await worker.say("credit", 2)
    return worker


async def opened(api: Api, **wanted: Any) -> dict[str, str]:
    answer = await api("POST", "/v1/access/init", wanted)
    return {"Authorization": f"Bearer {answer.json['key']}"}


async def key_of(api: Api, admin: dict[str, str], **wanted: Any) -> tuple[str, str]:
    body = {"name": "w", "role": "worker", **wanted}
    made = (await api("POST", "/v1/keys", body, **admin)).json
    return made["id"], made["key"]


async def status_of(api: Api, job_id: str, admin: dict[str, str]) -> str:
    return str((await api.get(f"/v1/jobs/{job_id}", **admin))["status"])


async def test_a_revoked_key_ends_its_connection_and_no_other(api: Api) -> None:
    admin = await opened(api)
    gone_id, gone = await key_of(api, admin)
    _, kept = await key_of(api, admin)
    leaves, stays = await connected(api, gone), await connected(api, kept)
    assert (await api("DELETE", f"/v1/keys/{gone_id}", **admin)).status == 204
    assert (await leaves.hear("error"))[1] == "unauthorized"
    assert await leaves.hear("error") is None
    with pytest.raises(WSServerHandshakeError, match="401"):
        await connected(api, gone)
    job = (await api("POST", "/v1/jobs", {"name": "t"}, **admin)).json["id"]
    assert (await stays.hear("jobs"))[1][0][0] == int(job)
    await stays.socket.close()


async def test_a_running_job_outlives_the_key_of_its_worker(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    admin = await opened(api)
    _, key = await key_of(api, admin, expires_seconds=60)
    worker = await connected(api, key)
    job = (await api("POST", "/v1/jobs", {"name": "t"}, **admin)).json["id"]
    assert await worker.hear("jobs")
    api.node.wall.advance(60_000)
    await worker.say("heartbeat")
    kind, why = await worker.hear("drain")  # the worker gets no further jobs
    assert kind and why.startswith("its key has expired: restart the worker with a valid key")
    assert "worker w1 finishes its jobs and leaves: its key has expired" in caplog.text
    await worker.say("done", 1, [[int(job), 1]], 0)
    assert await worker.hear("ack") == ["ack", 1, []]
    assert await status_of(api, job, admin) == "completed"
    await worker.socket.close()


async def test_a_running_job_outlives_the_key_of_a_polling_worker(api: Api) -> None:
    admin = await opened(api)
    _, key = await key_of(api, admin, expires_seconds=60)
    mine = {"Authorization": f"Bearer {key}"}
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]}, **mine)).json[
        "worker_id"
    ]
    job = (await api("POST", "/v1/jobs", {"name": "t"}, **admin)).json["id"]
    assert len((await api("POST", f"/v1/workers/{worker}/poll", **mine)).json["jobs"]) == 1
    api.node.wall.advance(60_000)
    assert (await api("POST", f"/v1/workers/{worker}/poll", **mine)).code == "unauthorized"
    runs = {"running": [{"job_id": job, "attempt": 1}]}
    assert (await api("POST", f"/v1/workers/{worker}/heartbeat", runs, **mine)).status == 200
    assert (await api("PUT", f"/v1/jobs/{job}/complete", {"attempt": 1}, **mine)).status == 204
    assert await status_of(api, job, admin) == "completed"


async def test_a_worker_that_polls_without_a_key_finishes_what_it_has(api: Api) -> None:
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]})).json["worker_id"]
    jobs = [(await api("POST", "/v1/jobs", {"name": "t"})).json["id"] for _ in range(2)]
    assert len((await api("POST", f"/v1/workers/{worker}/poll")).json["jobs"]) == 1
    admin = await opened(api)
    runs = {"running": [{"job_id": jobs[0], "attempt": 1}]}
    for _ in range(2):
        api.node.wall.advance(4_000)
        assert (await api("POST", f"/v1/workers/{worker}/heartbeat", runs)).status == 200
    assert (await api("POST", f"/v1/workers/{worker}/poll")).code == "unauthorized"
    assert (await api("POST", f"/v1/jobs/{jobs[0]}/secrets", runs)).code == "unauthorized"
    assert (await api("PUT", f"/v1/jobs/{jobs[0]}/complete", {"attempt": 1})).status == 204
    assert await status_of(api, jobs[0], admin) == "completed"
    for path in (f"/v1/jobs/{jobs[0]}/complete", f"/v1/jobs/{jobs[1]}/complete"):
        assert (await api("PUT", path, {"attempt": 1})).code == "unauthorized"
    assert (await api("POST", f"/v1/workers/{worker}/heartbeat", {})).code == "unauthorized"


async def test_workers_without_a_key_are_named_and_slowed_down(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    polls = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"], "name": "old"})).json[
        "worker_id"
    ]
    worker = await connected(api)
    first = (await api("POST", "/v1/access/init")).json
    assert first["workers"] == [f"{polls} old", "w2 w"]
    await worker.socket.close()
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        if seconds:
            pauses.append(seconds)

    monkeypatch.setattr(auth_middleware.asyncio, "sleep", sleep)
    for _ in range(5):
        assert (await api("POST", f"/v1/workers/{polls}/poll")).code == "unauthorized"
    assert pauses == [0.25, 0.5]


async def test_a_waiting_poll_gets_no_job_once_keys_are_on(api: Api) -> None:
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]})).json["worker_id"]
    poll = asyncio.ensure_future(api("POST", f"/v1/workers/{worker}/poll", {"wait": 20}))
    await asyncio.sleep(0.1)
    admin = await opened(api)
    job = (await api("POST", "/v1/jobs", {"name": "t"}, **admin)).json["id"]
    with pytest.raises(ServerDisconnectedError):
        await poll
    assert await status_of(api, job, admin) == "pending"


async def test_a_connected_worker_only_finishes_its_jobs_once_keys_are_on(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    worker = await connected(api)
    job = (await api("POST", "/v1/jobs", {"name": "t"})).json["id"]
    assert await worker.hear("jobs")
    admin = await opened(api)
    later = (await api("POST", "/v1/jobs", {"name": "t"}, **admin)).json["id"]
    kind, why = await worker.hear("drain", "jobs")
    assert kind == "drain" and "it has no key" in why
    await worker.say("done", 1, [[int(job), 1]], 0)
    assert await status_of(api, later, admin) == "pending"
    assert "worker w1 finishes its jobs and leaves: it has no key" in caplog.text
    await until(lambda: api.node.raft.state.totals.completed)
    with pytest.raises(WSServerHandshakeError, match="401"):
        await connected(api)
    await worker.socket.close()
