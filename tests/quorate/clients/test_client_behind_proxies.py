"""Clients, workers and the command line behind real nginx and HAProxy, with and without TLS."""

import asyncio
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chaos.live.processes import free_ports
from quorate import (
    Client,
    Conflict,
    QuorateError,
    ResultTimeout,
    Scheduler,
    SyncClient,
    Unavailable,
    Worker,
)
from quorate.cli import main
from quorate.worker import watchdog, watchdog_process
from tests.quorate.clients.client_runs import BOTH, call, needs, run
from tests.quorate.clients.real_proxies import serving, write_certificates


class Nginx(NamedTuple):
    plain: str
    secure: str  # This address requires a client certificate.
    tls: dict[str, Any]


@pytest.fixture
def nginx(quorate_node: str, tmp_path: Path) -> Iterator[Nginx]:
    tls, (plain, secure) = write_certificates(tmp_path), free_ports(2)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    folders = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    redirects = "".join(
        f"location ~ ^/{status}(.*) {{ return {status} https://127.0.0.1:{secure}$1; }}"
        for status in (301, 302, 303, 308)
    )
    config = f"""
        daemon off; master_process off; pid pid; error_log stderr; events {{}}
        http {{
            access_log off; {folders}
            server {{
                listen 127.0.0.1:{plain}; {redirects}
                location /q/ {{ proxy_pass {quorate_node}/; }}
            }}
            server {{
                listen 127.0.0.1:{secure} ssl; ssl_certificate cert; ssl_certificate_key key;
                ssl_client_certificate ca; ssl_verify_client on;
                location / {{
                    proxy_pass {quorate_node}; proxy_http_version 1.1;
                    proxy_set_header Upgrade $http_upgrade;
                    proxy_set_header Connection $http_connection;
                }}
            }}
        }}"""
    (tmp_path / "conf").write_text(config, encoding="utf-8")
    with serving(secure, "nginx", "-p", tmp_path, "-c", tmp_path / "conf"):
        yield Nginx(f"http://127.0.0.1:{plain}", f"https://127.0.0.1:{secure}", tls)


@pytest.mark.real
@BOTH
async def test_a_redirect_never_turns_a_write_into_a_read(nginx: Nginx, is_blocking: bool) -> None:
    async with Client(f"{nginx.plain}/308", retry_seconds=30, **nginx.tls) as client:
        await call(client, client.locks.acquire("held", "other"), is_blocking)
    for status in (301, 302, 303):
        async with Client(f"{nginx.plain}/{status}", retry_seconds=30, **nginx.tls) as client:
            with pytest.raises(QuorateError, match=f"redirected to {nginx.secure} "):
                await call(client, client.locks.acquire("held", "me"), is_blocking)
            assert (await call(client, client.locks.get("held"), is_blocking)).owner == "other"


@pytest.mark.real
def test_a_proxy_that_decodes_slashes_is_named(nginx: Nginx) -> None:
    with (
        SyncClient(f"{nginx.plain}/q", retry_seconds=30) as client,
        pytest.raises(QuorateError, match="decoded the %2F"),
    ):
        client.locks.acquire("files/a", "me")


@pytest.mark.real
@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_an_application_and_its_worker_present_a_certificate(
    nginx: Nginx, protocol: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: dict[str, Any] = {}
    monkeypatch.setattr(watchdog.Watchdog, "_send", lambda _, message: told.update(message))
    app = Scheduler(nginx.secure, name="shop", retry_seconds=30, **nginx.tls)

    @app.task(queue=f"tls-{protocol}")
    async def double(number: int) -> int:
        return 2 * number

    options = {"tls_ca": nginx.tls["tls_ca"]} if protocol == "poll" else {}
    async with Worker(app, protocol=protocol, **options):
        for number in range(3):
            assert await (await double.submit(number)).result(60) == 2 * number
        assert await asyncio.to_thread(lambda: double.submit_sync(4).result(60)) == 8
        heartbeat = f"{nginx.secure}/v1/workers/{told['worker_id']}/heartbeat"
        assert told["nodes"][0] == nginx.secure
        assert watchdog_process._send("POST", heartbeat, {"blocked_seconds": 1}, "", told["tls"])
    await app.close()


@pytest.mark.real
def test_certificates_come_from_arguments_flags_and_variables(
    nginx: Nginx, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        SyncClient(nginx.secure, retry_seconds=0) as client,
        pytest.raises(Unavailable, match="set tls_ca"),
    ):
        client.stats()
    with (
        SyncClient(nginx.secure, retry_seconds=0, tls_ca=nginx.tls["tls_ca"]) as client,
        pytest.raises(QuorateError, match="No required SSL certificate"),
    ):
        client.stats()
    for name in nginx.tls:
        monkeypatch.setenv(f"QUORATE_{name.upper()}", "")
    flags = [f"--{name.replace('_', '-')}={file}" for name, file in nginx.tls.items()]
    assert main(["jobs", "list", "--nodes", nginx.secure, *flags]) == 0
    assert os.environ["QUORATE_TLS_KEY"] == str(nginx.tls["tls_key"])
    with SyncClient(nginx.secure, retry_seconds=0) as client:
        assert client.stats()
    assert main(["jobs", "list", "--nodes", nginx.secure, "--tls-ca=missing"]) == 2


@pytest.mark.real
@BOTH
async def test_renewed_certificates_need_no_restart(
    nginx: Nginx,
    is_blocking: bool,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("quorate.clients.connection.tls.POLL_SECONDS", 0)
    files = write_certificates(tmp_path_factory.mktemp("outdated"))
    async with Client(nginx.secure, retry_seconds=0, **files) as client:
        for name in ("tls_key", "tls_cert", "tls_ca"):
            with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                await call(client, client.stats(), is_blocking)
            shutil.copy(nginx.tls[name], files[name])
        assert await call(client, client.stats(), is_blocking)


def test_unusable_certificate_files_are_refused_at_once(tmp_path: Path) -> None:
    ca, cert, key = write_certificates(tmp_path).values()
    for options, message in (
        ({"tls_ca": key}, "certificate authority"),
        ({"tls_key": key}, "needs its certificate"),
        ({"tls_cert": cert}, "belong together"),
        ({"tls_cert": ca, "tls_key": key}, "belong together"),
    ):
        with pytest.raises(ValueError, match=message):
            Scheduler("https://127.0.0.1:1", name="shop", **options)


@pytest.mark.real
@needs("truststore")
def test_the_callers_own_https_works_with_truststore(
    nginx: Nginx, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(nginx.tls["tls_ca"]))
    for name, file in nginx.tls.items():
        monkeypatch.setenv(f"QUORATE_{name.upper()}", str(file))
    program = """
from quorate import Scheduler, SyncClient, Worker
import asyncio, aiohttp, truststore

app = Scheduler(name="shop")
truststore.inject_into_ssl()

async def main():
    async with aiohttp.ClientSession() as session, session.get(app.nodes[0]) as response:
        print(response.status, bool(await app.client.stats()))
    await app.close()

asyncio.run(main())
assert SyncClient().stats()
"""
    # The caller's request has no client certificate, so nginx answers 400.
    assert run(program, nginx.secure) == "400 True"


@pytest.mark.real
async def test_long_polls_fit_the_timeout_of_haproxy(quorate_node: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    config = f"""
        listen quorate
            mode http
            maxconn 50
            bind 127.0.0.1:{port}
            timeout connect 10s
            timeout client 60s
            timeout server 3s
            server node {quorate_node.removeprefix("http://")}\n"""
    (tmp_path / "conf").write_text(config, encoding="utf-8")

    async def wait(for_lock: bool, is_blocking: bool) -> None:
        async with Client(f"127.0.0.1:{port}", retry_seconds=5, follow_members=False) as client:
            await client.locks.acquire("polled", "other", ttl=60)
            job = await client.submit("echo", queue="nobody")
            work = client.locks.acquire("polled", job.id, wait=6) if for_lock else job.result(6)
            with pytest.raises(Conflict if for_lock else ResultTimeout):
                await call(client, work, is_blocking)

    with serving(port, "haproxy", "-db", "-f", tmp_path / "conf"):
        await asyncio.gather(*(wait(a, b) for a in (False, True) for b in (False, True)))


@pytest.mark.parametrize("source", ["arguments", "variables"])
def test_relative_paths_survive_chdir_and_fork(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    files = write_certificates(tmp_path)
    options = {name: file.name for name, file in files.items()}
    if source == "variables":
        for name in files:
            monkeypatch.setenv(f"QUORATE_{name.upper()}", options.pop(name))
    monkeypatch.chdir(tmp_path)
    client, app = (
        SyncClient("127.0.0.1:1", **options),
        Scheduler("127.0.0.1:1", name="shop", **options),
    )
    monkeypatch.chdir("/")
    for in_child in (client._own._make(), app._new_client()):
        found = in_child.transport.credentials.tls.options()
        assert found == {name: str(file) for name, file in files.items()}
