"""A client for the Docker Engine API, which Podman implements too."""

import asyncio
import logging
import os
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import msgspec

from ....errors import QuorateError
from ..base import EngineUnavailable
from ..shared_http_client import (
    TEMPORARY_STATUSES,
    EngineResponse,
    read_engine_response,
    sleep_for_retry_after,
    tls_context,
)

logger = logging.getLogger("quorate.worker")

OLDEST_VERSION = "1.41"  # Docker 20.10 and Podman 4. Used if the engine reports no version.
NEWEST_VERSION = "1.44"  # The oldest version that Docker 29.0 accepts.
ANSWER_SECONDS = 30.0
CONNECT_SECONDS = 5.0
PORTS = {"http": 2375, "https": 2376}

_VERSION = re.compile(r"\d+\.\d+", re.ASCII)
_engine_ids: dict[str, str] = {}  # The identity of the engine at each address.


def default_address() -> str:
    """Returns DOCKER_HOST, or else the first socket that exists: Docker's, Podman's, or a rootless
    one."""
    if configured := os.environ.get("DOCKER_HOST"):
        return configured
    runtime_dir = os.environ.get("XDG_RUNTIME_DIR", "/nowhere")
    sockets = (
        "/var/run/docker.sock",
        "/run/podman/podman.sock",
        f"{runtime_dir}/docker.sock",
        f"{runtime_dir}/podman/podman.sock",
    )
    socket_path = next((path for path in sockets if Path(path).exists()), sockets[0])
    return f"unix://{socket_path}"


class EngineApi:
    """The client for one engine. Raises ValueError if the environment configures it wrongly."""

    def __init__(self, address: str = "") -> None:
        self.address = address or default_address()
        self._session: aiohttp.ClientSession | None = None
        self._engine_id = _engine_ids.get(self.address, "")
        self.has_init = True  # Until the engine reports that it has no init program.
        self._pinned_version = os.environ.get("DOCKER_API_VERSION", "").removeprefix("v")
        if self._pinned_version and not _VERSION.fullmatch(self._pinned_version):
            raise ValueError(
                f"DOCKER_API_VERSION is {self._pinned_version!r}. Set it to a version such as "
                f"{NEWEST_VERSION}, or unset it to negotiate the version."
            )
        self._version = self._pinned_version
        parts = urlsplit(self.address)
        self._socket = parts.path if parts.scheme == "unix" else ""
        self._tls = _tls() if os.environ.get("DOCKER_TLS_VERIFY") and not self._socket else None
        scheme = "https" if self._tls is not None or parts.scheme == "https" else "http"
        self._base_url = "http://engine"
        if parts.scheme in ("tcp", "http", "https") and parts.hostname:
            host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
            self._base_url = f"{scheme}://{host}:{parts.port or PORTS[scheme]}"
        elif not self._socket:
            raise ValueError(
                f"DOCKER_HOST is {self.address!r}, which is not supported. Use an address such as "
                "unix:///run/docker.sock or tcp://host:2376. For SSH, forward the remote socket."
            )

    async def where(self, seconds: float = ANSWER_SECONDS) -> str:
        """Returns the engine's host name and data directory, which identify it among all
        workers."""
        if not self._engine_id:
            reply = await self.call("GET", "/info", seconds=seconds)
            info = reply.body
            if not reply.is_ok:
                raise EngineUnavailable(
                    f"The container engine at {self.address} answered {reply.status}: "
                    f"{reply.message[:500]}"
                )
            if not isinstance(info, dict):
                raise EngineUnavailable(
                    f"The server at {self.address} does not answer like Docker or Podman. Check "
                    "DOCKER_HOST."
                )
            self._engine_id = f"{info.get('Name', '')}:{info.get('DockerRootDir', '')}"
            _engine_ids[self.address] = self._engine_id
        return self._engine_id

    async def call(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        seconds: float | None = ANSWER_SECONDS,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, str | int] | None = None,
    ) -> EngineResponse:
        """Sends a request and returns the complete response.

        Raises EngineUnavailable if the request fails or the response is a temporary error.
        """
        async with self.open(
            method, path, body, seconds=seconds, headers=headers, query=query
        ) as response:
            return await read_engine_response(response)

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        seconds: float | None = None,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, str | int] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Opens a streaming response. Raises EngineUnavailable as `call` does."""
        timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS)
        try:
            version = self._version or await self._negotiate(seconds or ANSWER_SECONDS)
            async with self._get_session().request(
                method,
                f"{self._base_url}/v{version}{path}",
                params=query,
                data=None if body is None else msgspec.json.encode(body),
                headers={"Content-Type": "application/json", **(headers or {})},
                timeout=timeout,
            ) as response:
                await self._raise_if_temporary(response)
                yield response
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            reason = str(error) or type(error).__name__
            if isinstance(error, TimeoutError):
                reason = "the request timed out"
            elif isinstance(error, aiohttp.ClientPayloadError):
                reason = "the connection broke"
            raise EngineUnavailable(
                f"Cannot reach the container engine at {self.address}: {reason}"
            ) from error

    async def _negotiate(self, seconds: float) -> str:
        """Chooses the newest API version that client and engine both know, as Docker's
        client does.
        """
        timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS)
        async with self._get_session().get(f"{self._base_url}/_ping", timeout=timeout) as response:
            await self._raise_if_temporary(response)
            server_version = response.headers.get("Api-Version", "")
        if not _VERSION.fullmatch(server_version):
            server_version = OLDEST_VERSION
        self._version = min(
            server_version, NEWEST_VERSION, key=lambda text: [*map(int, text.split("."))]
        )
        return self._version

    async def _raise_if_temporary(self, response: aiohttp.ClientResponse) -> None:
        if response.status not in (400, *TEMPORARY_STATUSES):
            return
        message = (await read_engine_response(response)).message[:500]
        if response.status != 400:
            await sleep_for_retry_after(response)
            raise EngineUnavailable(
                f"The container engine at {self.address} answered {response.status}: {message}"
            )
        if message.startswith("client version"):  # The engine may just have been upgraded.
            self._version = self._pinned_version
            advice = " Change or unset DOCKER_API_VERSION." if self._pinned_version else ""
            raise EngineUnavailable(
                f"The container engine at {self.address} rejected the API version: "
                f"{message}{advice}"
            )

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector: aiohttp.BaseConnector
            if self._socket:
                connector = aiohttp.UnixConnector(self._socket, limit=0)
            else:
                connector = aiohttp.TCPConnector(limit=0, ssl=self._tls or True)
            self._session = aiohttp.ClientSession(
                connector=connector, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False
            )
        return self._session

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()
            await asyncio.sleep(0)


async def require_docker() -> None:
    """Checks that Docker or Podman is usable, and raises QuorateError if not.

    A slow engine only causes a warning. The check also caches the engine's identity, which Podman
    takes seconds to report. If a worker died while a job waited for the identity, that job would
    have made no progress and would use up a retry.
    """
    api = EngineApi()
    try:
        await api.where(CONNECT_SECONDS)
    except EngineUnavailable as error:
        if not isinstance(error.__cause__, TimeoutError):
            raise QuorateError(f"Container jobs need Docker or Podman. {error}") from None
        logger.warning(
            "Docker or Podman did not answer in time. The worker starts anyway, but container "
            "jobs may be delayed. %s",
            error,
        )
    finally:
        await api.close()


def _tls() -> ssl.SSLContext:
    """Loads the certificates from where Docker's client looks for them."""
    folder = Path(os.environ.get("DOCKER_CERT_PATH") or Path.home() / ".docker")
    try:
        context = tls_context(cafile=folder / "ca.pem")
        context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    except OSError as error:
        raise ValueError(
            f"DOCKER_TLS_VERIFY is set, but the certificates in {folder} cannot be loaded: {error}"
        ) from None
    return context
