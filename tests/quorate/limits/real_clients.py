"""One request with each of twelve real clients, and a local service that fails in a chosen way.

Each function imports its library, turns the library's own retries off, and raises its error.
"""

import asyncio
import json
import socket
import struct
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

RETRY_AFTER_SECONDS = 20
# What AWS answers instead of 429: the status, and the error code.
AWS_THROTTLING = {
    "s3": (503, "SlowDown"),
    "dynamodb": (400, "ProvisionedThroughputExceededException"),
    "bedrock": (429, "ThrottlingException"),
}


class _Server(ThreadingHTTPServer):
    failure = ""
    client = ""
    has_stopped: threading.Event


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        failure = self.server.failure
        if failure == "timed out":
            self.server.has_stopped.wait(60)
        elif failure == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.rfile.close()
            self.connection.close()
        elif failure != "closed":
            self._respond(int(failure))

    do_POST = do_GET

    def _respond(self, status: int) -> None:
        code = "Failure"
        if status == 429:
            status, code = AWS_THROTTLING.get(self.server.client, (status, code))
        body = json.dumps({"__type": code, "error": {"code": status, "message": "failure"}})
        if self.server.client == "s3":
            body = f"<Error><Code>{code}</Code><Message>failure</Message></Error>"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", str(RETRY_AFTER_SECONDS))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Keeps the requests out of the test's output."""


@contextmanager
def failing_service(failure: str, client: str) -> Iterator[str]:
    """Yields the URL. `failure` is a status, "refused", "reset", "closed" or "timed out"."""
    if failure == "refused":
        with socket.socket() as reserved:
            reserved.bind(("127.0.0.1", 0))
            yield f"http://127.0.0.1:{reserved.getsockname()[1]}"
        return
    with _Server(("127.0.0.1", 0), _Handler) as server:
        server.failure = failure
        server.client = client
        server.has_stopped = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.has_stopped.set()
            server.shutdown()


def error_of(client: str, failure: str) -> Exception:
    """Returns what the client raises. The test is skipped if its library is not installed."""
    timeout = 0.2 if failure == "timed out" else 60
    with failing_service(failure, client) as url, pytest.raises(Exception) as caught:
        CLIENTS[client](url, timeout)
    return caught.value


def _requests(url: str, timeout: float) -> None:
    pytest.importorskip("requests").get(url, timeout=timeout).raise_for_status()


def _httpx(url: str, timeout: float) -> None:
    pytest.importorskip("httpx").get(url, timeout=timeout).raise_for_status()


def _httpx2(url: str, timeout: float) -> None:
    pytest.importorskip("httpx2").get(url, timeout=timeout).raise_for_status()


def _aiohttp(url: str, timeout: float) -> None:
    import aiohttp

    async def get() -> None:
        async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(timeout)) as response:
            response.raise_for_status()

    asyncio.run(get())


def _urllib(url: str, timeout: float) -> None:
    try:
        urllib.request.urlopen(url, timeout=timeout).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def _openai(url: str, timeout: float) -> None:
    openai = pytest.importorskip("openai")
    with openai.OpenAI(base_url=url, api_key="dummy", timeout=timeout, max_retries=0) as client:
        client.models.list()


def _anthropic(url: str, timeout: float) -> None:
    client_class = pytest.importorskip("anthropic").Anthropic
    with client_class(base_url=url, api_key="dummy", timeout=timeout, max_retries=0) as client:
        client.models.list()


def _gemini(url: str, timeout: float) -> None:
    genai = pytest.importorskip("google.genai")
    options = {"base_url": url, "timeout": round(timeout * 1000), "retry_options": {"attempts": 1}}
    with genai.Client(api_key="dummy", vertexai=False, http_options=options) as client:
        client.models.get(model="any")


def _stripe(url: str, timeout: float) -> None:
    stripe = pytest.importorskip("stripe")
    http_client = stripe.RequestsClient(timeout=timeout)
    client = stripe.StripeClient(
        "dummy", base_addresses={"api": url}, max_network_retries=0, http_client=http_client
    )
    with closing(http_client):
        client.v1.customers.list()


def _aws(service: str, url: str, timeout: float) -> closing[Any]:
    """boto3's clients and errors are those of botocore."""
    config = pytest.importorskip("botocore.config").Config(
        read_timeout=timeout, retries={"total_max_attempts": 1}
    )
    session = pytest.importorskip("botocore.session").get_session()
    session.set_credentials("dummy", "dummy")
    return closing(session.create_client(service, "us-east-1", endpoint_url=url, config=config))


def _s3(url: str, timeout: float) -> None:
    with _aws("s3", url, timeout) as client:
        client.get_object(Bucket="photos", Key="cat")


def _dynamodb(url: str, timeout: float) -> None:
    with _aws("dynamodb", url, timeout) as client:
        client.list_tables()


def _bedrock(url: str, timeout: float) -> None:
    with _aws("bedrock-runtime", url, timeout) as client:
        client.invoke_model(modelId="any", body=b"{}")


CLIENTS: dict[str, Callable[[str, float], None]] = {
    "requests": _requests,
    "httpx": _httpx,
    "httpx2": _httpx2,
    "aiohttp": _aiohttp,
    "urllib": _urllib,
    "openai": _openai,
    "anthropic": _anthropic,
    "gemini": _gemini,
    "stripe": _stripe,
    "s3": _s3,
    "dynamodb": _dynamodb,
    "bedrock": _bedrock,
}
