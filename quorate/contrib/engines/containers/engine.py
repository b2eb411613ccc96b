"""Runs a job in a Docker or Podman container, and finds the registry credentials for its image."""

import asyncio
import base64
import json
import logging
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import ClientResponse

from ....executors import ContainerRules
from ....wire.parsing.text_encodings import read_text
from ..base import (
    EngineRefused,
    EngineUnavailable,
    LogUnreadable,
    OutputLine,
    ProgramExit,
    WorkFailed,
)
from ..shared_http_client import EngineResponse, read_engine_response, retry_server_errors
from .docker_api_client import ANSWER_SECONDS, EngineApi
from .logs import LogReader
from .task_payload import ContainerPayload, build_create_request, split_image_tag

logger = logging.getLogger("quorate.worker")

KILLED = 137  # 128 + SIGKILL
REMOVE_SECONDS = 120.0  # Slow where each container is a copy of its image, as with Podman's `vfs`.
LOG_SECONDS = 120.0  # For one request of a finished log. The next request continues from there.
TAIL_SECONDS = 0.2  # The pause before a log that ended early is requested again.
INITS = ("container-init", "docker-init")  # The init programs of Podman and Docker.
NOT_STARTED = ("created", "configured", "initialized")
NOT_ENDED = ("stopping", "paused")  # Podman reports these with Running: false and ExitCode: 0.
# Parts of the messages by which engines and registries report permanent errors.
WRONG = ("executable file not found", "no such file", "permission denied", "not a directory")
PERMANENT_PULL_ERRORS = (
    "manifest unknown",
    "name unknown",
    "denied",
    "unauthorized",
    "invalid reference",
)


DOCKER_HUB = (
    "https://index.docker.io/v1/"  # The key under which the login for Docker Hub is stored.
)
DOCKER_HUB_HOSTS = ("docker.io", "index.docker.io", "registry-1.docker.io")
CREDENTIAL_HELPER_SECONDS = 30.0


class ContainerEngine:
    """The `Engine` that runs one attempt of a job in a Docker or Podman container."""

    def __init__(
        self,
        api: EngineApi,
        where: str,
        asked: ContainerPayload,
        rules: ContainerRules,
        notify: Callable[[str], None],
    ) -> None:
        """Sets up the engine. `notify` shows a progress message for slow operations."""
        self.where = where
        self._notify = notify
        self._api = api
        self._task_payload = asked
        self._rules = rules
        self._reader: LogReader | None = None

    # -- begin -----------------------------------------------------------------------------------

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """Creates and starts the container, or adopts an existing one. Returns True if it is new.

        If a worker died between creating and starting the container, this call starts it.
        """
        state = await self._state(name)
        is_new, may_have_init = state is None, state is not None or self._api.has_init
        if state is None:
            body = build_create_request(self._task_payload, self._rules, environment)
            # As process 1, a program without a signal handler would ignore SIGTERM.
            body["HostConfig"]["Init"] = self._api.has_init
            await self._create(name, body)
        elif state.get("Status") not in NOT_STARTED:
            return False
        reply = await self._post(f"/containers/{name}/start")
        if not reply.is_ok:
            await self.remove(name)
            if may_have_init and self._lacks_init(reply):
                return await self.start(name, environment)
            raise _refusal(f"The container could not be started: {_short_message(reply)}", reply)
        return is_new

    async def _create(self, name: str, body: dict[str, Any]) -> None:
        if self._task_payload.pull == "always":
            await self._pull()
        reply = await self._try_create(name, body)
        if reply.status == 404 and self._task_payload.pull == "missing":
            await self._pull()
            reply = await self._try_create(name, body)
        if reply.status == 404:
            raise EngineRefused(
                f"The container engine does not have the image {self._task_payload.image}. Pull or "
                "build it there."
            )
        if not reply.is_ok:
            if await self._state(name) is not None:  # An earlier request has created it.
                raise EngineUnavailable(
                    f"The container engine is already creating the container {name}, after an "
                    "earlier request."
                )
            raise _refusal(f"The container could not be created: {_short_message(reply)}", reply)

    async def _post(self, path: str, body: Any = None, **query: str) -> EngineResponse:
        request = partial(self._api.call, "POST", path, body, seconds=None, query=query)
        return await retry_server_errors(
            request, lambda reply: _contains_any(reply.message, (*WRONG, *INITS))
        )

    async def _try_create(self, name: str, body: dict[str, Any]) -> EngineResponse:
        reply = await self._post("/containers/create", body, name=name)
        if not reply.is_ok and body["HostConfig"]["Init"] and self._lacks_init(reply):
            body["HostConfig"]["Init"] = False
            return await self._try_create(name, body)
        return reply

    def _lacks_init(self, reply: EngineResponse) -> bool:
        """Returns whether the error is a missing init program. Several jobs may see it
        concurrently."""
        if not any(each in reply.message for each in INITS):
            return False
        if self._api.has_init:
            logger.info(
                "The container engine has no init program, so containers may ignore SIGTERM."
            )
        self._api.has_init = False
        return True

    async def _pull(self) -> None:
        """Pulls the image. If the login cannot be read, the pull is anonymous, because the image
        may be public."""
        self._notify(f"Pulling the image {self._task_payload.image}")
        name, tag = split_image_tag(self._task_payload.image)
        headers, note = {}, ""
        try:
            headers = await asyncio.to_thread(login_headers, name)
        except LoginError as failure:
            note = f" (The pull was anonymous. {failure})"
            logger.warning(
                "Pulling the container image %s anonymously, because the registry login is "
                "unavailable. %s",
                name,
                failure,
            )
        async with self._api.open(
            "POST", "/images/create", headers=headers, query={"fromImage": name, "tag": tag}
        ) as response:
            error = await _pull_error(response)
        if error:
            error_class = (
                EngineRefused
                if _contains_any(error, PERMANENT_PULL_ERRORS) and not note
                else WorkFailed
            )
            raise error_class(
                f"The image {self._task_payload.image} could not be pulled: {error}{note}"
            )

    # -- follow ----------------------------------------------------------------------------------

    async def lines(self, name: str, after: str) -> AsyncIterator[OutputLine]:
        """Yields the container's log lines. A followed log can end early, so the log is read once
        more after the container ends."""
        reader = self._reader = self._reader or LogReader(after)
        while _is_running(state := await self._state(name)):
            async for line in self._read(name, reader, follow=True):
                yield line
            if _is_running(await self._state(name)):
                await asyncio.sleep(TAIL_SECONDS)
        if state is not None:
            try:
                async for line in self._read(name, reader, follow=False):
                    yield line
            except EngineUnavailable as error:
                raise LogUnreadable(str(error)) from error
        for line in reader.rest():
            yield line

    async def _read(
        self, name: str, reader: LogReader, *, follow: bool
    ) -> AsyncIterator[OutputLine]:
        query = {"follow": int(follow), "stdout": 1, "stderr": 1, "timestamps": 1}
        if since := reader.since:
            query["since"] = since
        path, seconds = f"/containers/{name}/logs", None if follow else LOG_SECONDS
        async with self._api.open("GET", path, query=query, seconds=seconds) as response:
            if response.status != 200:
                why = _short_message(await read_engine_response(response))
                raise EngineUnavailable(
                    f"The container engine answered {response.status} for the container's log: "
                    f"{why}"
                )
            async for line in reader.lines(response.content):
                yield line

    async def ended(self, name: str) -> ProgramExit:
        state = await self._state(name)
        if state is None:
            return ProgramExit(1, "The container was removed outside Quorate")
        if _is_running(state):
            raise EngineUnavailable(
                f"The container {name} was started again after its log had ended, so the worker "
                "follows it again."
            )
        code = int(state.get("ExitCode") or 0)
        limit = self._task_payload.memory
        if state.get("OOMKilled") and code:
            return ProgramExit(
                code, f"The container needed more memory than {limit or 'the host has'}"
            )
        if code == KILLED:
            why = f", perhaps because it needed more memory than {limit}" if limit else ""
            return ProgramExit(code, f"The container was killed{why}")
        return ProgramExit(code, str(state.get("Error") or "") if code else "")

    async def _state(self, name: str) -> dict[str, Any] | None:
        """Returns the `State` of the inspected container, or None if the container does not
        exist.
        """
        reply = await self._api.call("GET", f"/containers/{name}/json")
        if reply.status == 404:
            return None
        if not reply.is_ok or not isinstance(reply.body, dict):
            raise EngineUnavailable(
                f"Docker or Podman could not inspect the container {name}: {_short_message(reply)}"
            )
        state: dict[str, Any] = reply.body["State"]
        return state

    # -- end -------------------------------------------------------------------------------------

    async def stop(self, name: str, grace_seconds: float) -> None:
        """Stops the container with SIGTERM, then SIGKILL."""
        await self._api.call(
            "POST",
            f"/containers/{name}/stop",
            seconds=grace_seconds + ANSWER_SECONDS,
            query={"t": round(grace_seconds)},
        )

    async def remove(self, name: str) -> None:
        await remove_container(self._api, name)


async def remove_container(api: EngineApi, name: str) -> None:
    """Removes the container and its anonymous volumes."""
    query = {"force": 1, "v": 1}
    reply = await api.call("DELETE", f"/containers/{name}", query=query, seconds=REMOVE_SECONDS)
    if not reply.is_ok and reply.status not in (404, 409):
        raise EngineUnavailable(
            f"Docker or Podman could not remove the container {name}: {_short_message(reply)}"
        )


async def list_container_names(api: EngineApi) -> list[str]:
    """Returns the names of all containers that belong to jobs."""
    query: dict[str, str | int] = {"all": 1, "filters": json.dumps({"label": ["quorate.job"]})}
    reply = await api.call("GET", "/containers/json", query=query)
    if not reply.is_ok:
        raise EngineUnavailable(
            f"Docker or Podman could not list its containers: {_short_message(reply)}"
        )
    return [name.removeprefix("/") for each in reply.body for name in each["Names"]]


def _is_running(state: Mapping[str, Any] | None) -> bool:
    return state is not None and bool(state.get("Running") or state.get("Status") in NOT_ENDED)


def _short_message(reply: EngineResponse) -> str:
    return reply.message[:500]


def _contains_any(message: str, texts: Iterable[str]) -> bool:
    return any(each in message.lower() for each in texts)


def _refusal(message: str, reply: EngineResponse) -> Exception:
    """Returns the exception for an error response. Docker reports a permanent error by its status.
    Podman answers 500 to every error."""
    is_final = reply.status < 500 or _contains_any(reply.message, WRONG)
    return (EngineRefused if is_final else WorkFailed)(message)


async def _pull_error(response: ClientResponse) -> str:
    """Returns the error of a pull, or "". A pull streams JSON lines, and the last one decides."""
    if response.status >= 400:
        return _short_message(await read_engine_response(response))
    last_line = b""
    async for line in response.content:
        last_line = line.strip() or last_line
    try:
        event = msgspec.json.decode(last_line, type=dict[str, Any]) if last_line else {}
    except msgspec.DecodeError:
        raise EngineUnavailable(
            "The container engine's response to an image pull was cut off."
        ) from None
    return str(event.get("error") or (event.get("errorDetail") or {}).get("message") or "")[:500]


class LoginError(Exception):
    """Docker's configuration or a credential helper could not be used."""


def login_headers(image: str) -> dict[str, str]:
    """Returns the request headers for pulling the image. Like Docker's client, it uses the
    credentials that `docker login` has stored. This blocks while a credential helper runs."""
    first, slash, _ = image.partition("/")
    is_host = slash and ("." in first or ":" in first or first == "localhost")
    registry = first if is_host and first not in DOCKER_HUB_HOSTS else DOCKER_HUB
    path = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    try:
        config = json.loads(read_text(path).strip() or "{}")
        helper = (config.get("credHelpers") or {}).get(registry, config.get("credsStore"))
        login = _from_helper(helper, registry) if helper else {}
        login = login or _from_file(config.get("auths") or {}, registry)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        error_type = type(error).__name__  # The message could quote a password.
        raise LoginError(
            f"The login for the image registry {registry} in {path} cannot be read ({error_type})."
        ) from None
    if not login:
        return {}
    text = json.dumps({**login, "serveraddress": registry})
    return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()}


def _host(address: str) -> str:
    """Normalises a key of `auths`, which is a host name or a URL."""
    host = address.rpartition("://")[2].partition("/")[0]
    return DOCKER_HUB_HOSTS[0] if host in DOCKER_HUB_HOSTS else host


def _from_file(auths: Mapping[str, Any], registry: str) -> dict[str, str]:
    same_host = (entry for key, entry in auths.items() if _host(key) == _host(registry))
    entry = auths.get(registry) or next(same_host, None) or {}
    fields = ("username", "password", "identitytoken", "registrytoken")
    login = {name: entry[name] for name in fields if entry.get(name)}
    if entry.get("auth"):
        user, _, password = base64.b64decode(entry["auth"]).decode().partition(":")
        login |= {"username": user, "password": password}
    return login


def _from_helper(helper: str, registry: str) -> dict[str, str]:
    program = f"docker-credential-{helper}"
    try:
        process = subprocess.run(
            [program, "get"],
            input=registry,
            capture_output=True,
            text=True,
            check=False,
            timeout=CREDENTIAL_HELPER_SECONDS,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LoginError(
            f"The Docker credential helper {program} could not be run: {error}"
        ) from None
    if process.returncode:
        message = (process.stdout + process.stderr).strip()
        if "credentials not found" in message:
            return {}
        raise LoginError(f"The Docker credential helper {program} failed: {message[-300:]}")
    credentials = json.loads(process.stdout)
    if credentials["Username"] == "<token>":
        return {"identitytoken": credentials["Secret"]}
    return (
        {"username": credentials["Username"], "password": credentials["Secret"]}
        if credentials["Secret"]
        else {}
    )
