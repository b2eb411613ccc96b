"""A scripted peer for workers that need real threads, signals or processes.

It speaks just enough of a node's protocol to hand out jobs and to record what the worker reports.
It has no leader changes, validation, delays or failure detection, and it assigns a job whether or
not the worker knows the task. To test how a worker or a client gets along with a cluster, use
`observed_nodes` instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec
from aiohttp import WSMsgType, web
from aiohttp.typedefs import Handler

from quorate import Worker

StartWorker = Callable[..., Awaitable[Worker]]
StartProcess = Callable[..., Awaitable[Process]]

pack = msgspec.msgpack.encode
unpack = msgspec.msgpack.decode


def problem(status: int, code: str, detail: str = "") -> web.Response:
    body = {"type": f"urn:quorate:problem:{code}", "status": status, "code": code}
    body["detail"] = detail or code
    return web.json_response(body, status=status, content_type="application/problem+json")


class Link:
    """One worker's connection, and the frames that the worker has sent on it."""

    def __init__(
        self, worker_id: str, hello: dict[str, Any], socket: web.WebSocketResponse
    ) -> None:
        self.worker_id = worker_id
        self.hello = hello
        self.credit = 0
        self.socket: web.WebSocketResponse | None = socket
        self.frames: list[list[Any]] = []


class FakeCluster:
    """The peer. It keeps jobs in a dict, and `until` waits for a change without sleeping."""

    def __init__(self) -> None:
        self.urls: list[str] = []
        self.jobs: dict[int, dict[str, Any]] = {}
        self.workers: dict[str, Link] = {}
        self.schedules: dict[str, dict[str, Any]] = {}  # They are stored, and never run.
        self.requests: list[tuple[str, str, Any]] = []
        self.levels: list[tuple[str, str | None]] = []  # The path and consistency of each request.
        self.ttl_seconds = 5.0
        self._batches: dict[str, list[str]] = {}  # The job ids by idempotency key.
        self._changed = asyncio.Condition()

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        app = web.Application(middlewares=[self._record])
        app.add_routes(
            [
                web.post("/v1/jobs/batch", self._submit),
                web.get("/v1/jobs/{id}", self._get),
                web.post("/v1/jobs/{id}/cancel", self._cancel),
                web.put("/v1/jobs/{id}/{verb:fail|release}", self._report_of_watchdog),
                web.get("/v1/workers/stream", self._stream),
                web.post("/v1/workers/{id}/heartbeat", self._heartbeat_of_watchdog),
                web.post("/v1/schedules", self._store_schedule),
                web.put("/v1/schedules/{id}", self._store_schedule),
                web.get("/v1/{view:cluster|stats|jobs|workers|schedules}", self._view),
            ]
        )
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.urls = [f"http://127.0.0.1:{runner.addresses[0][1]}"]
        try:
            yield
        finally:
            await runner.cleanup()

    # -- for tests -------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], Any], timeout: float = 60.0) -> Any:
        """Waits until `condition()` is true after some change, and returns its value."""
        async with asyncio.timeout(timeout), self._changed:
            while not (value := condition()):
                await self._changed.wait()
            return value

    def add(self, name: str, payload: Any = None, **fields: Any) -> int:
        """Adds a job. It is assigned with the worker's next frame, or by `dispatch`."""
        job_id = len(self.jobs) + 1
        self.jobs[job_id] = {
            "job_id": str(job_id),
            "id": str(job_id),
            "name": name,
            "payload": payload,
            "queue": "default",
            "status": "pending",
            "attempt": 0,
            "failures": 0,
            "max_retries": 3,
            "timeout_seconds": 3600,
            **fields,
        }
        return job_id

    def status(self, job_id: int) -> str:
        return str(self.jobs[int(job_id)]["status"])

    async def dispatch(self) -> None:
        """Sends pending jobs to the workers that have credit."""
        for link in [*self.workers.values()]:
            if link.socket is not None and (rows := self._assign(link)):
                await link.socket.send_bytes(pack(["jobs", rows]))
        await self._notify()

    async def stop(self, job_id: int) -> None:
        """Asks the worker to end a running attempt and to report how it ended."""
        await self._send_about(self.jobs[job_id], "stop")

    # -- jobs ------------------------------------------------------------------------------------

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    def _assign(self, link: Link) -> list[list[Any]]:
        rows = []
        for job_id, job in self.jobs.items():
            is_wanted = job["status"] == "pending" and job["queue"] in link.hello["queues"]
            if is_wanted and link.credit > 0:
                link.credit -= 1
                job.update(status="running", attempt=job["attempt"] + 1, worker_id=link.worker_id)
                payload, timeout_ms = json.dumps(job["payload"]), job["timeout_seconds"] * 1000
                rows.append([
                    job_id, job["attempt"], job["name"], job["queue"], payload.encode(),
                    round(timeout_ms), 0, job["failures"], job["max_retries"],
                ])  # fmt: skip
        return rows

    def _is_running(self, job_id: int, attempt: int) -> bool:
        job = self.jobs.get(job_id)
        return job is not None and (job["attempt"], job["status"]) == (attempt, "running")

    def _finish(self, kind: str, item: list[Any]) -> bool:
        """Records the result of an attempt. Returns False if the attempt is stale."""
        if not self._is_running(item[0], item[1]):
            return False
        job = self.jobs[item[0]]
        if kind == "done":
            job.update(status="completed", output=json.loads(item[2] or "null"))
            job["log"] = item[3] if len(item) > 3 else None
        elif kind == "released":
            job.update(status="pending", released=job.get("released", 0) + 1)
        else:
            again = item[4] and job["failures"] < job["max_retries"]
            job.update(status="pending" if again else "failed", failures=job["failures"] + 1)
            job.update(error_type=item[2], error_message=item[3], retryable=item[4])
            job["log"] = item[5] if len(item) > 5 else None
        return True

    async def _send_about(self, job: dict[str, Any], kind: str) -> None:
        link = self.workers.get(job.get("worker_id", ""))
        if link is not None and link.socket is not None:
            await link.socket.send_bytes(pack([kind, [[int(job["id"]), job["attempt"]]]]))

    # -- HTTP ------------------------------------------------------------------------------------

    @web.middleware
    async def _record(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path == "/v1/workers/stream":
            return await handler(request)
        self.requests.append((request.method, request.path, await request.read()))
        self.levels.append((request.path, request.query.get("consistency")))
        response = await handler(request)
        await self._notify()
        response.headers["X-Quorate-Leader"] = self.urls[0]
        return response

    async def _submit(self, request: web.Request) -> web.Response:
        key, jobs = request.headers.get("Idempotency-Key", ""), await request.json()
        if not key or key not in self._batches:
            self._batches[key] = [str(self.add(**job)) for job in jobs]
        await self.dispatch()
        return web.json_response({"ids": self._batches[key], "errors": []}, status=201)

    async def _get(self, request: web.Request) -> web.Response:
        job = self.jobs.get(int(request.match_info["id"]))
        if job is None:
            return problem(404, "unknown_job", "there is no such job")
        if wait := float(request.query.get("wait", 0)):
            with contextlib.suppress(TimeoutError):
                await self.until(lambda: job["status"] not in ("pending", "running"), wait)
        return web.json_response(job)

    async def _cancel(self, request: web.Request) -> web.Response:
        job = self.jobs[int(request.match_info["id"])]
        job["status"] = "cancelled"
        await self._send_about(job, "cancel")
        return web.json_response(job)

    async def _report_of_watchdog(self, request: web.Request) -> web.Response:
        body, job_id = await request.json(), int(request.match_info["id"])
        if request.match_info["verb"] == "release":
            is_taken = self._finish("released", [job_id, body["attempt"]])
        else:
            error = body.get("error_type", "error"), body["error"], body.get("retryable", True)
            is_taken = self._finish("failed", [job_id, body["attempt"], *error, body.get("log")])
        await self.dispatch()
        return web.json_response(self.jobs[job_id]) if is_taken else problem(409, "stale_attempt")

    async def _heartbeat_of_watchdog(self, request: web.Request) -> web.Response:
        if request.match_info["id"] not in self.workers:
            return problem(404, "unknown_worker")
        return web.json_response({"cancel": [], "stop": [], "drain": False})

    async def _store_schedule(self, request: web.Request) -> web.Response:
        body = await request.json()
        schedule_id = request.match_info.get("id") or body["id"]
        self.schedules[schedule_id] = {"schedule_id": schedule_id, "outcome": "created", **body}
        return web.json_response(self.schedules[schedule_id], status=201)

    async def _view(self, request: web.Request) -> web.Response:
        """Answers the reads of the command line, and the worker's question who leads."""
        node = {"id": "n1", "http": self.urls[0]}
        workers = [
            {"worker_id": link.worker_id, "name": link.hello["name"], "status": "active"}
            for link in self.workers.values()
        ]
        views = {
            "cluster": {"term": 3, "node_id": "n1", "leader": node, "members": [node]},
            "stats": {"queue_length": 0, "jobs_by_status": {}, "queues": {}},
            "jobs": {"items": [*self.jobs.values()][: int(request.query.get("limit", 100))]},
            "workers": {"items": workers},
            "schedules": {"items": [*self.schedules.values()]},
        }
        return web.json_response(views[request.match_info["view"]])

    # -- the worker stream -----------------------------------------------------------------------

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse(protocols=("quorate.msgpack.v1",))
        await socket.prepare(request)
        _, hello = unpack((await socket.receive()).data)
        worker_id = hello["worker_id"] or f"w{len(self.workers) + 1}"
        link = self.workers[worker_id] = Link(worker_id, hello, socket)
        stale = [key for key in hello["running"] if not self._is_running(*key)]
        await socket.send_bytes(pack(["registered", worker_id, self.ttl_seconds, stale, []]))
        await self._notify()
        async for message in socket:
            if message.type is not WSMsgType.BINARY:
                break
            link.frames.append(frame := unpack(message.data))
            if (answer := self._take(link, frame)) is not None:
                await socket.send_bytes(pack(answer))
            await self.dispatch()
            if frame[0] == "bye":
                break
        link.socket = None
        await self._notify()
        return socket

    def _take(self, link: Link, frame: list[Any]) -> list[Any] | None:
        """Handles a worker's frame, and returns the frame that answers it."""
        match frame[0]:
            case "credit":
                link.credit += frame[1]
            case "done" | "failed" | "released":
                link.credit += frame[3]
                stale = [item[0] for item in frame[2] if not self._finish(frame[0], item)]
                return ["ack", frame[1], stale]
            case "progress":
                for job_id, _, fraction, text in frame[1]:
                    self.jobs[job_id]["progress"] = {"fraction": fraction, "message": text}
            case "heartbeat":
                return ["heartbeat"]
            case "drain":
                link.credit = -1_000_000
            case "bye":
                del self.workers[link.worker_id]
        return None


async def finished(fake: FakeCluster, job_id: int | str) -> dict[str, Any]:
    """Returns the job once it has ended."""
    job = fake.jobs[int(job_id)]
    await fake.until(lambda: job["status"] in ("completed", "failed", "cancelled", "skipped"))
    return job


async def ended(process: Process) -> str:
    """Waits for the process to end, and returns its standard error."""
    _, err = await process.communicate()
    return err.decode()
