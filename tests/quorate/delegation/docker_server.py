"""A fake Docker engine that responds as the Docker Engine API documentation specifies."""

import asyncio
import base64
import json
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

VERSION = "/v{version}"


class Container:
    def __init__(self, asked: dict[str, Any]) -> None:
        self.asked = asked
        self.state: dict[str, Any] = {"Status": "created", "Running": False, "ExitCode": 0}
        self.frames: list[tuple[float, bytes]] = []
        self.changed = asyncio.Event()

    @property
    def environment(self) -> dict[str, str]:
        return dict(each.split("=", 1) for each in self.asked["Env"])

    def write(self, text: str, at: float, *, stream: int = 1) -> None:
        """Appends a log frame. Text without a trailing newline is a partial line."""
        second, nanoseconds = divmod(round(at * 1e9), 10**9)
        time = f"2026-12-22T10:00:{second:02}.{nanoseconds:09}Z "
        body = time.encode() + text.encode()
        self.frames.append((at, struct.pack(">B3xI", stream, len(body)) + body))
        self.changed.set()

    def end(self, code: int, **more: Any) -> None:
        self.state = {"Status": "exited", "Running": False, "ExitCode": code, **more}
        self.changed.set()


class DockerServer:
    """A fake engine. `images` are present locally, and those in `registry` can be pulled."""

    EPOCH = 1_797_933_600  # The Unix time at which the timestamps of `Container.write` start.

    def __init__(self) -> None:
        self.images = {"python:3"}
        self.registry: set[str] = set()
        self.containers: dict[str, Container] = {}
        self.created = 0
        self.stopped: list[str] = []
        self.has_started = asyncio.Event()
        self.versions = ("1.24", "1.41")  # The oldest and the newest API version.
        self.used_versions: set[str] = set()
        self.faults: dict[str, list[int]] = {}  # Statuses for the next requests, by path suffix.
        self.logins: list[Any] = []  # Of each pull.
        self.lacking_init: asyncio.Barrier | None = None  # Fails creates with Init, together.

    @property
    def container(self) -> Container:
        (container,) = self.containers.values()
        return container

    def _find(self, request: web.Request) -> Container:
        found = self.containers.get(request.match_info["name"])
        if found is None:
            raise _problem(404, f"No such container: {request.match_info['name']}")
        return found

    @web.middleware
    async def guard(self, request: web.Request, handler: Any) -> Any:
        if version := request.match_info.get("version"):
            if version < self.versions[0]:
                raise _problem(400, f"client version {version} is too old")
            if version > self.versions[1]:
                raise _problem(400, f"client version {version} is too new")
            self.used_versions.add(version)
        if statuses := self.faults.get(request.path.rpartition("/")[2]):
            raise _problem(statuses.pop(0), "database is locked")
        return await handler(request)

    async def ping(self, request: web.Request) -> web.Response:
        return web.Response(text="OK", headers={"Api-Version": self.versions[1]})

    async def info(self, request: web.Request) -> web.Response:
        return web.json_response({"Name": "host", "DockerRootDir": "/var/lib/docker"})

    async def create(self, request: web.Request) -> web.Response:
        asked, name = await request.json(), request.query["name"]
        if asked["Image"] not in self.images:
            raise _problem(404, f"No such image: {asked['Image']}")
        if self.lacking_init is not None and asked["HostConfig"]["Init"]:
            await self.lacking_init.wait()
            raise _problem(500, "container-init binary not found: no such file or directory")
        if name in self.containers:
            raise _problem(409, f"Conflict. The container name {name} is already in use")
        self.containers[name] = Container(asked)
        self.created += 1
        return web.json_response({"Id": name, "Warnings": []}, status=201)

    async def start(self, request: web.Request) -> web.Response:
        container = self._find(request)
        if container.asked.get("Cmd") == ["nothing"]:
            raise _problem(400, 'exec: "nothing": executable file not found in $PATH: unknown')
        container.state |= {"Status": "running", "Running": True}
        self.has_started.set()
        return web.Response(status=204)

    async def inspect(self, request: web.Request) -> web.Response:
        return web.json_response({"State": self._find(request).state})

    async def list(self, request: web.Request) -> web.Response:
        (label,) = json.loads(request.query["filters"])["label"]
        found = [n for n, each in self.containers.items() if label in each.asked["Labels"]]
        return web.json_response([{"Names": [f"/{name}"]} for name in found])

    async def logs(self, request: web.Request) -> web.StreamResponse:
        container, sent = self._find(request), 0
        since = int(request.query.get("since", 0))
        answer = web.StreamResponse()
        await answer.prepare(request)
        while True:
            for at, frame in container.frames[sent:]:
                sent += 1
                if self.EPOCH + at >= since:
                    await answer.write(frame)
            if not container.state["Running"] or request.query["follow"] == "0":
                return answer
            container.changed.clear()
            await container.changed.wait()

    async def stop(self, request: web.Request) -> web.Response:
        self._find(request).end(143)
        self.stopped.append(request.match_info["name"])
        return web.Response(status=204)

    async def remove(self, request: web.Request) -> web.Response:
        self._find(request)
        del self.containers[request.match_info["name"]]
        return web.Response(status=204)

    async def pull(self, request: web.Request) -> web.Response:
        image = f"{request.query['fromImage']}:{request.query['tag']}"
        login = request.headers.get("X-Registry-Auth")
        self.logins.append(login and json.loads(base64.urlsafe_b64decode(login)))
        if image not in self.registry:
            raise _problem(404, f"manifest for {image} not found: manifest unknown")
        self.images |= {image, request.query["fromImage"]}
        return web.Response(text='{"status":"Pulling"}\n{"status":"Status: Downloaded"}\n')


def _problem(status: int, message: str) -> web.HTTPException:
    error = web.HTTPException(text=json.dumps({"message": message}))
    error.set_status(status)
    return error


@asynccontextmanager
async def docker_at(socket: Path) -> AsyncIterator[DockerServer]:
    server = DockerServer()
    app = web.Application(middlewares=[server.guard])
    name = f"{VERSION}/containers/{{name}}"
    app.add_routes(
        [
            web.get("/_ping", server.ping),
            web.get(f"{VERSION}/info", server.info),
            web.post(f"{VERSION}/containers/create", server.create),
            web.get(f"{VERSION}/containers/json", server.list),
            web.post(f"{VERSION}/images/create", server.pull),
            web.post(f"{name}/start", server.start),
            web.post(f"{name}/stop", server.stop),
            web.get(f"{name}/json", server.inspect),
            web.get(f"{name}/logs", server.logs),
            web.delete(name, server.remove),
        ]
    )
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    try:
        await web.UnixSite(runner, str(socket)).start()
        yield server
    finally:
        for container in server.containers.values():
            container.end(137)  # an open log stream would delay the end of a failing test
        await runner.cleanup()
