"""The blocking client's own connections: proxies, TLS, interrupts, threads and gevent."""

import asyncio
import gzip
import os
import re
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import timedelta
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from quorate import (
    ClientClosed,
    OutcomeUnknown,
    PayloadTooLarge,
    QuorateError,
    SyncClient,
    Unavailable,
)
from quorate.clients import transport
from quorate.clients import wait_for_many as waiting
from quorate.clients.connection import blocking_sockets, http1
from quorate.clients.connection.credentials import Credentials
from quorate.testing import local_node

ROOT = Path(__file__).parents[3]
BODY = b'{"ids":["1"],"errors":[]}'
CREATED = b"HTTP/1.1 201 Created\r\n"


def sized(body: bytes, head: bytes = CREATED) -> bytes:
    return b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body)


PLAIN = sized(BODY)
CHUNKED = b"%bTransfer-Encoding: chunked\r\n\r\n5;a=b\r\n%b\r\n%x\r\n%b\r\n0\r\nA: b\r\n\r\n" % (
    CREATED, BODY[:5], len(BODY) - 5, BODY[5:],
)  # fmt: skip
FORMS = {
    "plain": PLAIN,
    "chunked": CHUNKED,
    "hints": b"HTTP/1.1 103 Early Hints\r\n\r\n" + PLAIN,
    "gzip": sized(gzip.compress(BODY, mtime=0), CREATED + b"content-encoding: gzip\r\n"),
    "HTTP/1.0": PLAIN.replace(b"/1.1", b"/1.0"),
}
CLOSE = b"<close>"


class Server:
    """Sends `answers` in order, then PLAIN. An answer that ends in CLOSE ends the connection."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.answers: list[bytes] = []
        self.heads: list[bytes] = []
        self.connections = 0
        self.closed = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                accepted = self.listener.accept()[0]
                self.connections += 1
                threading.Thread(target=self._serve, args=(accepted,), daemon=True).start()

    def _serve(self, accepted: socket.socket) -> None:
        with suppress(OSError), accepted, accepted.makefile("rb") as file:
            while file.peek(1)[:1].isalpha():  # The client also probes for TLS.
                head = b"".join(iter(lambda: file.readline().strip(b"\r\n") + b"\n", b"\n"))
                self.heads.append(head)
                answer = self.answers.pop(0) if self.answers else PLAIN
                if b" 413 " not in answer and (length := re.search(rb"Length: (\d+)", head)):
                    file.read(int(length[1]))
                accepted.sendall(answer.removesuffix(CLOSE))
                if answer.endswith(CLOSE):
                    break
        self.closed.set()

    def keys(self) -> list[bytes]:
        return re.findall(rb"Idempotency-Key: (\w+)", b"".join(self.heads))


@pytest.fixture
def server() -> Iterator[Server]:
    made = Server()
    yield made
    with suppress(OSError):
        made.listener.shutdown(socket.SHUT_RDWR)
    made.listener.close()


def client_of(url: str, key: str | None = None) -> SyncClient:
    return SyncClient(url, follow_members=False, retry_seconds=30, key=key)


@pytest.mark.parametrize("form", FORMS)
def test_a_response_is_parsed_wherever_it_is_cut(form: str) -> None:
    response, parser = FORMS[form], http1.ResponseParser()
    for cut in range(1, len(response)):
        assert parser.feed(response[:cut]) is None
        answer = parser.feed(response[cut:])
        assert answer is not None
        assert (answer.status, answer.body) == (201, BODY)
        cut_off = http1.ResponseParser()
        cut_off.feed(response[:cut])
        with pytest.raises(ValueError, match="closed"):
            cut_off.feed(b"")
    assert parser.is_reusable == (form != "HTTP/1.0")


def test_heads_that_differ_only_in_the_log_index_are_parsed_once() -> None:
    parser = http1.ResponseParser()

    def headers(index: int, leader: bytes) -> Mapping[str, str]:
        fields = b"X-Quorate-Index: %d\r\nX-Quorate-Leader: %b\r\n" % (index, leader)
        response = parser.feed(sized(BODY, CREATED + fields))
        assert response is not None
        assert response.body == BODY
        return response.headers

    first = headers(9, b"http://a:1")
    assert headers(10, b"http://a:1") is first
    assert headers(10, b"http://a:2")["x-quorate-leader"] == "http://a:2"
    assert first["X-Quorate-Leader"] == "http://a:1"


@pytest.mark.parametrize("form", FORMS)
def test_a_connection_is_not_reused_after_bytes_that_follow_a_response(form: str) -> None:
    parser = http1.ResponseParser()
    response = parser.feed(FORMS[form] + b"HTTP")
    assert response is not None
    assert (response.body, parser.is_reusable) == (BODY, False)


@pytest.mark.parametrize(
    "response",
    [
        b"SSH-2.0-OpenSSH\r\n",
        CREATED + b"a" * http1.HEAD_BYTES_MAX,
        sized(BODY, CREATED + b"Content-Length: 1\r\n"),
        CREATED + b"Content-Length: -1\r\n\r\n",
        CREATED + b"Transfer-Encoding: chunked\r\n\r\n-5\r\n",
        sized(BODY, CREATED + b"Content-Encoding: br\r\n"),
    ],
    ids=["not HTTP", "endless head", "two lengths", "negative length", "bad chunk", "brotli"],
)
def test_a_malformed_response_is_refused(response: bytes) -> None:
    with pytest.raises(ValueError, match="the response"):
        http1.ResponseParser().feed(response)


@pytest.mark.real
def test_calls_share_one_connection_and_start_no_event_loop(server: Server) -> None:
    server.answers = [CHUNKED, FORMS["gzip"]]
    with client_of(server.url) as client:
        assert [client.submit("t").id for _ in range(4)] == ["1"] * 4
        assert client._own.thread._loop is None  # type: ignore[attr-defined]
    assert (server.connections, len(set(server.keys()))) == (1, 4)


@pytest.mark.real
def test_a_body_may_end_with_the_connection(server: Server) -> None:
    server.answers = [CREATED + b"\r\n" + BODY + CLOSE]
    with client_of(server.url) as client:
        assert [client.submit("t").id for _ in range(2)] == ["1", "1"]
    assert len(server.heads) == 2


@pytest.mark.counts_work
@pytest.mark.real
def test_a_lost_answer_is_asked_for_again_with_the_same_key(server: Server) -> None:
    server.answers = [PLAIN[:-3] + CLOSE]
    with client_of(server.url) as client:
        assert client.submit("t").id == "1"
        first, again = server.keys()
        assert first == again
        server.answers = [CLOSE]
        with pytest.raises(OutcomeUnknown):
            client.upgrade()  # This request must not be repeated.
    assert len(server.heads) == 3


@pytest.mark.real
def test_a_connection_that_the_server_closed_is_not_used(server: Server) -> None:
    server.answers = [PLAIN + CLOSE, sized(b"{}")]
    with client_of(server.url) as client:
        client.submit("t")
        assert server.closed.wait(30)
        assert client.upgrade() == {}


@pytest.mark.real
def test_a_refusal_is_read_although_the_body_could_not_be_sent(server: Server) -> None:
    server.answers = [sized(b"too large", b"HTTP/1.1 413 Too Large\r\n") + CLOSE]
    with client_of(server.url) as client, pytest.raises(PayloadTooLarge):
        client.submit("t", "x" * (16 << 20))


@pytest.mark.real
def test_a_proxy_gets_its_password_its_prefix_and_its_redirects(server: Server) -> None:
    server.answers = [sized(b"", b"HTTP/1.1 307 Moved\r\nLocation: /new/v1/jobs/batch\r\n")]
    with client_of(server.url.replace("//", "//me:p%40ss@") + "/old", "qrt_1_ab") as client:
        assert client.submit("t").id == "1"
    assert [head.split()[1] for head in server.heads] == [
        b"/old/v1/jobs/batch",
        b"/new/v1/jobs/batch",
    ]
    for head in server.heads:
        assert b"\nAuthorization: Basic bWU6cEBzcw==\n" in head
        assert b"\nX-Quorate-Key: qrt_1_ab\n" in head


@pytest.mark.real
def test_the_key_does_not_follow_a_redirect_to_another_host(server: Server) -> None:
    elsewhere = server.url.replace("127.0.0.1", "localhost").encode()
    server.answers = [sized(b"", b"HTTP/1.1 302 Found\r\nLocation: %b/in\r\n" % elsewhere)]
    with (
        client_of(server.url, "qrt_1_ab") as client,
        pytest.raises(Unavailable, match="redirect was not followed"),
    ):
        client.upgrade()
    assert len(server.heads) == 1


@pytest.mark.real
def test_an_interrupted_call_leaves_no_answer_to_the_next(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    server.answers = [PLAIN.replace(b'"1"', b'"7"')]
    with client_of(server.url) as client:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(http1.ResponseParser, "feed", interrupt)
            client.submit("t")
        assert client.submit("t").id == "1"
    assert server.connections == 2


@pytest.mark.real
def test_header_injection_is_refused(server: Server) -> None:
    with client_of(server.url) as client, pytest.raises(ValueError, match="line break"):
        client.handle("1").send(1, idempotency_key="a\r\nB: c")
    assert server.heads == []


@pytest.mark.counts_work
@pytest.mark.real
def test_many_waiting_threads_get_their_own_answers(
    quorate_node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "LONG_POLLS_MAX", 2)  # The others move to the background loop.
    with client_of(quorate_node) as client, ThreadPoolExecutor(8) as threads:
        handles = [*threads.map(lambda n: client.submit("nobody", n, queue="idle"), range(8))]
        ended = threads.map(lambda handle: handle.wait(60), handles)
        client.jobs.cancel_many([handle.id for handle in handles])
        assert [job.payload for job in ended] == [*range(8)]
    with pytest.raises(ClientClosed):
        handles[0].status()


def test_resources_use_asyncio_only_on_a_loop() -> None:
    """A blocking call has no event loop until it awaits `switch_to_loop()`."""
    # Locks and streams use `LoopThread.run`.
    only_on_a_loop = {"locks.py", "job_progress_stream.py"}
    uses_loop = re.compile(r"asyncio\.[a-z]|\.session\(\)")
    for file in (ROOT / "quorate" / "clients" / "resources").glob("*.py"):
        text = file.read_text(encoding="utf-8")
        if file.name not in only_on_a_loop:
            assert "switch_to_loop()" in text or not uses_loop.search(text), file.name


@pytest.mark.real
def test_a_backup_moves_to_the_background_loop(quorate_node: str, tmp_path: Path) -> None:
    with client_of(quorate_node) as client:
        client.backups.save(tmp_path / "backup")
        assert client.cluster()["node_id"]
    assert (tmp_path / "backup").stat().st_size


@pytest.mark.real
async def test_tls_is_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificates = pytest.importorskip("quorate.cli.access.certificates")
    authority = certificates.make_authority(timedelta(days=9))
    own = certificates.issue(authority, ["127.0.0.1:7001"], [], timedelta(days=3))
    (tmp_path / "ca").write_bytes(authority.certificate_pem())
    (tmp_path / "crt").write_bytes(own.certificate_pem())
    (tmp_path / "key").write_bytes(own.key_pem())

    def use(url: str) -> None:
        secure = url.replace("http:", "https:")
        for address, why in ((secure, "CERTIFICATE_VERIFY_FAILED"), (url, "speaks https")):
            with SyncClient(address) as client, pytest.raises(Unavailable, match=why):
                client.submit("t")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca"))
        with SyncClient(secure, retry_seconds=30) as client:
            for size in (1, 200_000, 1):
                assert client.submit("t", "x" * size).job().payload == "x" * size

    monkeypatch.setattr("quorate.clients.transport.default_seconds", lambda: 2.0)
    monkeypatch.setattr(
        "quorate.clients.transport._pause_seconds", lambda *_: 2.0
    )  # One try is enough.
    async with local_node(http_tls_cert=tmp_path / "crt", http_tls_key=tmp_path / "key") as url:
        await asyncio.to_thread(use, url)


WEB_APP = """
import sys
if "--preload" in sys.argv:  # Django itself has to be imported after the patch.
    from gevent import monkey
    monkey.patch_all()

import django
from django.conf import settings

settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="x", DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {
        "BACKEND": "quorate.django.TaskBackend", "OPTIONS": {"nodes": NODE, "retry_seconds": 30},
    }},
)
django.setup()

from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.tasks import task
from django.urls import path
from quorate import Scheduler

app = Scheduler(NODE, name="web", retry_seconds=30)

@app.task()
def work(): ...

@task
def mail(): ...

def answer(text):
    with connection.cursor() as cursor:  # Django refuses this while an event loop runs.
        cursor.execute("select 1")
    return HttpResponse(text)

def locked(request):
    with app.lock("gevent"):  # The lock is renewed on the background loop.
        return answer("locked")

urlpatterns = [
    path("delay", lambda request: answer(work.submit_sync().id)),
    path("wait/<id>", lambda request, id: answer(app.handle_sync(id).wait(60).status)),
    path("cancel/<id>", lambda request, id: answer(app.handle_sync(id).cancel().status)),
    path("enqueue", lambda request: answer(mail.enqueue().id)),
    path("lock", locked),
]
application = get_wsgi_application()
"""


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.skipif(
    not all(map(find_spec, ("gevent", "gunicorn", "django"))), reason="pip install --group hosts"
)
@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["plain", "preload"])
def test_django_under_gevent(quorate_node: str, tmp_path: Path, flags: list[str]) -> None:
    (tmp_path / "web.py").write_text(f"NODE = {quorate_node!r}\n{WEB_APP}")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["-m", "gunicorn", "-k", "gevent", "-b", f"fd://{listener.fileno()}", *flags]
        web = subprocess.Popen(
            [sys.executable, *command, "web"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT), "HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
        )
        port = listener.getsockname()[1]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path: str) -> str:
        with opener.open(f"http://127.0.0.1:{port}/{path}", timeout=60) as answer:
            return str(answer.read().decode())

    try:
        with ThreadPoolExecutor(4) as threads:
            ids = [*threads.map(get, ["enqueue", "delay"] * 4)]
            assert len(set(ids)) == 8
            waiting_view = threads.submit(get, f"wait/{ids[0]}")
            assert [*threads.map(get, ["lock"] * 3)] == ["locked"] * 3
            assert get(f"cancel/{ids[0]}") == waiting_view.result() == "cancelled"
    finally:
        web.terminate()
        assert web.wait(60) == 0


class ScriptedSockets:
    """Replaces the sockets of the blocking client. Every host has two addresses. They send
    `answers` in order, then PLAIN. `sent` lists (connection number, address, request). Each of
    `faults` replaces attributes of the next socket."""

    def __init__(self) -> None:
        self.answers: list[bytes] = []
        self.faults: list[dict[str, object]] = []
        self.sent: list[tuple[int, str, str]] = []
        self.opened: list[Mock] = []

    def resolve(self, host: str, port: int, **options: object) -> list[tuple[object, ...]]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{n}", port)) for n in (1, 2)]

    def open(self, *kind: object) -> Mock:
        self.opened.append(opened := Mock())
        number = len(self.opened)

        def send(request: bytes) -> None:
            address, _ = opened.connect.call_args.args[0]
            self.sent.append((number, address, request.decode()))

        opened.sendall = send
        opened.recv = lambda size: self.answers.pop(0) if self.answers else PLAIN
        opened.configure_mock(**(self.faults.pop(0) if self.faults else {}))
        return opened


@pytest.fixture
def sockets(monkeypatch: pytest.MonkeyPatch) -> ScriptedSockets:
    made = ScriptedSockets()
    module = SimpleNamespace(**vars(socket) | {"socket": made.open, "getaddrinfo": made.resolve})
    monkeypatch.setattr(blocking_sockets, "socket", module)
    monkeypatch.setattr(blocking_sockets, "select", SimpleNamespace(select=lambda *_: [[]]))
    monkeypatch.setattr(transport, "_pause_seconds", lambda *_: 0)
    return made


@pytest.mark.parametrize(
    ("answer", "used"),
    [
        (PLAIN, [(1, "1"), (1, "1")]),
        (sized(BODY, CREATED + b"Connection: close\r\n"), [(1, "1"), (2, "1")]),
        (PLAIN + b"unasked", [(1, "1"), (2, "1")]),
        (b"", [(1, "1"), (2, "2"), (2, "2")]),
        (sized(b"", b"HTTP/1.1 503 Unavailable\r\n"), [(1, "1"), (2, "2"), (2, "2")]),
    ],
    ids=["kept", "closed", "surplus", "lost", "unavailable"],
)
def test_the_answer_decides_which_connection_and_address_come_next(
    sockets: ScriptedSockets, answer: bytes, used: list[tuple[int, str]]
) -> None:
    sockets.answers = [PLAIN, answer]
    with client_of("http://localhost:1") as client:
        assert [client.submit("t").id for _ in range(3)] == ["1"] * 3
    assert [(number, address[-1]) for number, address, _ in sockets.sent[1:]] == used
    keys = {re.findall(r"Idempotency-Key: (\w+)", request)[0] for *_, request in sockets.sent}
    assert len(keys) == 3


@pytest.mark.parametrize(
    ("status", "location", "refusal"),
    [
        (307, "/moved?a=b", ""),
        (302, "/moved", "would turn POST into GET"),
        (307, "http://127.0.0.3:1/", "another host"),
    ],
)
def test_a_redirect_is_followed_only_with_the_same_method_and_host(
    sockets: ScriptedSockets, status: int, location: str, refusal: str
) -> None:
    redirect = sized(b"", f"HTTP/1.1 {status} Moved\r\nLocation: {location}\r\n".encode())
    sockets.answers = [PLAIN, redirect]
    url = "http://ann:word@localhost:1/prefix"
    with SyncClient(url, follow_members=False, retry_seconds=0, key="qrt_0_0") as client:
        client.submit("t")
        with pytest.raises(QuorateError, match=refusal) if refusal else nullcontext():
            client.submit("t")
    requests = [request for *_, request in sockets.sent]
    targets = [request.split()[1] for request in requests]
    assert targets[0].startswith("/prefix/v1/jobs")
    assert targets[2:] == ([] if refusal else [location])
    for request in requests:
        assert "Authorization: Basic YW5uOndvcmQ=\r\n" in request
        assert "X-Quorate-Key: qrt_0_0\r\n" in request


def ask(pool: blocking_sockets.SocketPool) -> http1.Response:
    return pool.ask("POST", "http://localhost:1", "/", b"{}", {}, http1.Timeout(10, 3))


@pytest.mark.parametrize(("idle_seconds", "connections"), [(15, 1), (16, 2)])
def test_a_connection_that_was_idle_for_too_long_is_closed(
    sockets: ScriptedSockets, monkeypatch: pytest.MonkeyPatch, idle_seconds: int, connections: int
) -> None:
    pool = blocking_sockets.SocketPool(Credentials())
    for now in (100, 100 + idle_seconds):
        monkeypatch.setattr(blocking_sockets, "monotonic", Mock(return_value=now))
        ask(pool)
    assert [each.close.called for each in sockets.opened] == [*[True] * (connections - 1), False]
    pool.close()
    with pytest.raises(ClientClosed):
        ask(pool)
    assert all(each.close.called for each in sockets.opened)
    assert len(sockets.sent) == 2


@pytest.mark.parametrize("refusals", [1, 2])
def test_a_request_is_unsent_only_if_every_address_refuses(
    sockets: ScriptedSockets, refusals: int
) -> None:
    sockets.faults = [{"connect.side_effect": ConnectionRefusedError}] * refusals
    with pytest.raises(http1.NotConnectedError) if refusals == 2 else nullcontext():
        assert ask(blocking_sockets.SocketPool(Credentials())).status == 201
    assert [address for _, address, _ in sockets.sent] == ["127.0.0.2"] * (2 - refusals)
    assert all(each.close.called for each in sockets.opened[:refusals])


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ({"sendall": Mock(side_effect=BrokenPipeError)}, None),  # The response has come early.
        ({"recv": Mock(side_effect=KeyboardInterrupt)}, KeyboardInterrupt),
        ({"recv": Mock(side_effect=TimeoutError)}, http1.AnswerLostError),
        ({"recv": Mock(side_effect=[CREATED, b"a" * 200, PLAIN])}, http1.AnswerLostError),
    ],
    ids=["unsent", "interrupted", "silent", "too long"],
)
def test_a_connection_is_not_reused_after_a_fault(
    sockets: ScriptedSockets, fault: dict[str, Mock], error: type[BaseException] | None
) -> None:
    sockets.faults = [fault]
    pool = blocking_sockets.SocketPool(Credentials(), answer_bytes_max=200)
    with pytest.raises(error) if error else nullcontext():
        ask(pool)
    assert (ask(pool).status, pool.busy) == (201, set())
    assert [each.close.called for each in sockets.opened] == [True, False]


def test_a_forked_process_opens_its_own_connection(
    sockets: ScriptedSockets, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = blocking_sockets.SocketPool(Credentials())
    ask(pool)
    monkeypatch.setattr(blocking_sockets, "os", SimpleNamespace(getpid=lambda: -1))
    ask(pool)
    ask(pool)
    assert [number for number, *_ in sockets.sent] == [1, 2, 2]


def test_a_line_break_in_a_header_is_refused() -> None:
    for value in ("a\nb", "a\rb"):
        with pytest.raises(ValueError, match="line break"):
            http1.Origin("http://a:1").request("GET", "/", {"If-Match": value}, None, None)
