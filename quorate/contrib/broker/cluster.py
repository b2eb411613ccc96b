"""The connection to a cluster: parses the URL, sends requests, and raises Kombu's errors."""

import hashlib
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from quorate.clients.client import Client
from quorate.errors import QuorateError, Unavailable
from quorate.extend import BlockingRunner
from quorate.wire import broker as wire
from quorate.wire import decoders
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX

SCHEMES = {"quorate": "http", "quorates": "https"}
DEFAULT_PORT = 8000
RETRY_SECONDS = 5.0  # Enough for an election. Celery's own retries come on top.
CONNECT_SECONDS = 1.0
WORKER_RETRY_SECONDS = 300.0  # A task should not fail because its result had to wait.
TLS_OPTIONS = {"tls_ca": "ca_certs", "tls_cert": "certfile", "tls_key": "keyfile"}
EXAMPLE = "quorate://host1:8000,host2:8000"


class Refused(OperationalError):
    """The cluster refused the request, so repeating it at once does not help."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class ConnectionFailed(OperationalError, ConnectionError):
    """No node answered, or the API key is not valid. Celery retries after this error."""


def kombu_error(error: QuorateError) -> Exception:
    if isinstance(error, Unavailable) or error.status == 401:
        return ConnectionFailed(f"Quorate: {error}")
    return Refused(f"Quorate: {error}", error.code)


def is_denied(error: Exception) -> bool:
    """Returns whether a request has failed for lack of a valid API key."""
    return getattr(error.__cause__, "status", 0) == 401


@contextmanager
def unless_forbidden() -> Iterator[None]:
    """Skips the use of records if the API key is for single queues."""
    try:
        yield
    except Refused as error:
        if error.code != "forbidden":
            raise


def split_key(url: str) -> tuple[str, str | None]:
    """Returns the URL without its API key, and the key."""
    scheme, _, rest = url.partition("://")
    location, mark, query = rest.partition("?")
    user_info, _, location = location.rpartition("@")
    return f"{scheme}://{location}{mark}{query}", unquote(user_info.rpartition(":")[2]) or None


def with_key(url: str, key: str | None) -> str:
    return url.replace("://", f"://:{key}@", 1) if key else url


def label(name: str) -> str:
    """Returns a name that the cluster accepts for a task or a queue. Most names stay the same."""
    if 0 < len(name) <= LABEL_CHARACTERS_MAX and name.isprintable() and name == name.strip():
        return name
    digest = hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()[:16]
    return f"{''.join(filter(str.isprintable, name)).strip()[:100]}~{digest}"


class Address(NamedTuple):
    """A parsed URL. Without `nodes`, the client reads QUORATE_NODES."""

    nodes: tuple[str, ...]
    key: str | None
    prefix: str
    retry_seconds: float | None
    tls_files: tuple[str | None, ...]

    @classmethod
    def parse(cls, url: str, key: str | None = None, ssl: Any = None) -> Address:
        """`ssl` is Celery's `broker_use_ssl`, with the keys for AMQP or for Redis."""
        url, own_key = split_key(url)
        scheme, _, rest = url.partition("://")
        location, _, query = rest.partition("?")
        hosts, _, path = location.partition("/")
        options, files = dict(parse_qsl(query)), ssl if isinstance(ssl, Mapping) else {}
        tls_files = tuple(
            options.pop(name, None) or files.get(alias) or files.get(f"ssl_{alias}")
            for name, alias in TLS_OPTIONS.items()
        )
        seconds = options.pop("retry_seconds", "")
        if scheme not in SCHEMES or options or not f"0{seconds}".replace(".", "", 1).isdecimal():
            raise ImproperlyConfigured(
                f"{url!r} is not a valid Quorate URL. Write it like {EXAMPLE}. Its options are "
                f"{', '.join(TLS_OPTIONS)} and retry_seconds, which is a number."
            )
        protocol = "https" if ssl or any(tls_files) else SCHEMES[scheme]
        nodes = tuple(
            f"{protocol}://{host}" + ("" if ":" in host.rpartition("]")[2] else f":{DEFAULT_PORT}")
            for host in filter(None, map(str.strip, hosts.split(",")))
        )
        prefix = f"{name}:" if (name := unquote(path).strip("/")) else ""
        return cls(nodes, own_key or key, prefix, float(seconds) if seconds else None, tls_files)


class Cluster:
    """The client for one address. All connections and threads of a process share it."""

    default_retry_seconds = RETRY_SECONDS  # Pool processes inherit it.
    _starting_pid = 0  # The main process of a worker or beat, until it has connected.

    def __init__(self, address: Address) -> None:
        self.prefix, self.address = address.prefix, address
        self.client = _client(address, self.default_retry_seconds)
        self.runner = BlockingRunner(self.client)
        self._parts: dict[type, Any] = {}

    @classmethod
    def at(cls, address: Address) -> Cluster:
        key = os.getpid(), address
        return _clusters.get(key) or _clusters.setdefault(key, cls(address))

    @classmethod
    def outlast_outages(cls) -> None:
        """Gives all clients of this process, which is a worker or beat, the long retry time."""
        cls.default_retry_seconds = WORKER_RETRY_SECONDS
        cls._starting_pid = os.getpid()
        for cluster in [*_clusters.values()]:
            if cluster.address.retry_seconds is None:
                cluster.client.transport.retry_seconds = WORKER_RETRY_SECONDS

    def part[T](self, kind: type[T]) -> T:
        """Returns this cluster's instance of a class whose constructor takes the cluster."""
        if kind not in self._parts:
            self._parts.setdefault(kind, kind(self))  # type: ignore[call-arg]
        return self._parts[kind]  # type: ignore[no-any-return]

    def queue_name(self, queue: str) -> str:
        return label(self.prefix + queue)

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        wait_seconds: float = 0.0,
        **options: Any,
    ) -> bytes:
        """Returns the body of the response. Raises Refused or ConnectionFailed."""
        client = self.client
        data = None if body is None else msgspec.json.encode(body)
        seconds = client.transport.answer_seconds_for(data or b"") + wait_seconds
        work = client.transport.request(method, path, data, answer_seconds=seconds, **options)
        try:
            return self.runner.call(work, may_block_loop=True).body
        except QuorateError as error:
            raise kombu_error(error) from error

    def check_connection(self) -> None:
        """Raises ConnectionFailed if no node answers, or if the API key is not valid."""
        key = self.address.key
        is_default = self.address.retry_seconds is None
        skipped = self.default_retry_seconds - self._seconds_to_connect() if is_default else 0
        try:
            self.request("GET", "/v1/queues", params={"limit": 1}, waited_seconds=skipped)
        except OperationalError as error:
            if is_denied(error) and key and not key.startswith("qrt_"):
                text = "Quorate: the URL's password is not an API key, which starts with qrt_"
                raise ConnectionFailed(text) from None
            raise ConnectionFailed(str(error)) from error
        Cluster._starting_pid = 0

    def _seconds_to_connect(self) -> float:
        """A sender and a starting worker give up early, because Celery reports that and tries
        again. A running worker must not, or a task would fail because of its first message."""
        if self.default_retry_seconds == RETRY_SECONDS:
            return CONNECT_SECONDS  # Its first attempt is longer, for a slow node.
        return RETRY_SECONDS if self._starting_pid == os.getpid() else self.default_retry_seconds

    def get(self, path: str, **params: Any) -> Any:
        return msgspec.json.decode(self.request("GET", path, params=params))

    def items(self, path: str, **filters: str) -> Iterator[Any]:
        """Yields the items of all pages of a list."""
        cursor = None
        while True:
            page = self.get(path, limit=wire.ITEMS_MAX, cursor=cursor, **filters)
            yield from page["items"]
            if not (cursor := page["next_cursor"]):
                return

    def write(self, put: wire.NewRecord | None = None, **deletions: Any) -> None:
        changes = wire.RecordChanges(put, **deletions)
        self.request("POST", "/v1/broker/records", changes)

    def read(self, query: wire.RecordQuery) -> wire.FoundRecords:
        path, seconds = "/v1/broker/records/read", query.wait_seconds
        return _decode(self.request("POST", path, query, wait_seconds=seconds))

    def read_json(self, name: str) -> Any:
        """Returns the value of one record, or None."""
        items = self.read(wire.RecordQuery({name: 0})).items
        return msgspec.json.decode(items[0].payload) if items else None

    def require_namespace(self) -> None:
        """Raises Refused if the API key may not use this namespace's records and broadcasts."""
        self.read(wire.RecordQuery({self.prefix + wire.REVOKED: 0}))

    @cached_property
    def covers_namespace(self) -> bool:
        with unless_forbidden():
            self.require_namespace()
            return True
        return False

    def pinned(self, prefix: str) -> Iterator[wire.RecordView]:
        """Yields the pinned records with this prefix, in the order of their names."""
        query = wire.RecordQuery(prefix=prefix)
        while True:
            found = self.read(query)
            yield from found.items
            if not found.more:
                return
            query.after = found.items[-1].name


def as_json(value: Any) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(value))


def _client(address: Address, default_seconds: float) -> Client:
    ca, cert, key = address.tls_files
    seconds = default_seconds if address.retry_seconds is None else address.retry_seconds
    try:
        return Client(
            address.nodes or None,
            retry_seconds=seconds,
            key=address.key,
            tls_ca=ca,
            tls_cert=cert,
            tls_key=key,
        )
    except ValueError as error:
        raise ImproperlyConfigured(f"The Quorate URL cannot be used: {error}") from None


_clusters: dict[tuple[int, Address], Cluster] = {}
_decode = decoders.decoder(wire.FoundRecords).decode
