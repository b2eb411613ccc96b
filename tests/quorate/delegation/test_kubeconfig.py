"""Kubernetes credentials are found and renewed as kubectl does, checked against a TLS server."""

import asyncio
import base64
import json
import os
import ssl
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp import web

from quorate import QuorateError
from quorate.contrib.engines.base import EngineUnavailable
from quorate.contrib.engines.kubernetes import credentials
from quorate.contrib.engines.kubernetes.credentials import find_api_credentials
from quorate.contrib.engines.kubernetes.engine import KubernetesApi

x509 = pytest.importorskip("cryptography.x509")

SERVER_NAME = "api.cluster.test"
PLUGIN = {"apiVersion": "client.authentication.k8s.io/v1", "command": "./plugin"}


class Authority:
    """Issues certificates without key identifiers, as older clusters have them."""

    def __init__(self) -> None:
        self._key: Any = None
        self.certificate, _ = self.issue("authority")

    def issue(self, name: str) -> tuple[str, str]:
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        key, is_authority = ec.generate_private_key(ec.SECP256R1()), self._key is None
        self._key = self._key or key
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string("CN=authority"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(2120, 1, 1, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        private = key.private_bytes(pem, form, serialization.NoEncryption())
        return certificate.public_bytes(pem).decode(), private.decode()


class Site:
    """A server that answers with the caller's identity, and a kubeconfig for it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.authority = folder, Authority()
        self.port = 0

    async def who(self, request: web.Request) -> web.Response:
        certificate = request.get_extra_info("peercert")
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        name = certificate["subjectAltName"][0][1] if certificate else token
        return web.json_response(name, status=401 if name == "revoked" else 200)

    def configure(self, user: dict[str, Any], **cluster: Any) -> None:
        authority = base64.b64encode(self.authority.certificate.encode()).decode()
        cluster = {
            "server": f"https://127.0.0.1:{self.port}",
            "certificate-authority-data": authority,
            "tls-server-name": SERVER_NAME,
            **cluster,
        }
        config = {
            "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": cluster}],
            "users": [{"name": "it", "user": user}],
        }
        (self.folder / "config").write_text(json.dumps(config))

    def plugin_prints(self, **status: str) -> None:
        plugin = self.folder / "plugin"
        plugin.write_text(f"#!/bin/sh\ncat <<'END'\n{json.dumps({'status': status})}\nEND\n")
        plugin.chmod(0o755)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    site, app = Site(tmp_path), web.Application()
    (tmp_path / "server.pem").write_text("".join(site.authority.issue(SERVER_NAME)))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    tls.load_verify_locations(cadata=site.authority.certificate)
    tls.verify_mode = ssl.CERT_OPTIONAL
    app.router.add_get("/", site.who)
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    site.port = runner.addresses[0][1]
    yield site
    await runner.cleanup()


async def who() -> Any:
    api = KubernetesApi(find_api_credentials())
    try:
        return (await api.call("GET", "/")).body
    finally:
        await api.close()


async def test_certificates_need_no_key_identifiers_but_the_right_name(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = ssl.create_default_context

    def as_in_python_3_13(**options: Any) -> ssl.SSLContext:
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    site.configure({"token": "ann"})
    assert await who() == "ann"
    site.configure({"token": "ann"}, **{"tls-server-name": "other.test"})
    with pytest.raises(EngineUnavailable, match="certificate verify failed"):
        await who()


@pytest.mark.real
async def test_a_plugin_is_run_again_when_its_credentials_expire_or_are_rejected(
    site: Site,
) -> None:
    site.configure({"exec": PLUGIN})
    api = KubernetesApi(find_api_credentials())
    try:
        for name, year in (("ann", 2001), ("bob", 2001), ("revoked", 2101)):
            certificate, key = site.authority.issue(name)
            site.plugin_prints(
                clientCertificateData=certificate,
                clientKeyData=key,
                expirationTimestamp=f"{year}-01-01T00:00:00Z",
            )
            if name != "revoked":
                assert (await api.call("GET", "/")).body == name
        with pytest.raises(EngineUnavailable, match="401"):
            await api.call("GET", "/")
        site.plugin_prints(token="eve", expirationTimestamp="2101-01-01T00:00:00Z")
        assert (await api.call("GET", "/")).body == "eve"
        site.plugin_prints(token="not asked for")
        assert (await api.call("GET", "/")).body == "eve"
    finally:
        await api.close()


@pytest.mark.real
async def test_a_plugin_without_credentials_is_named(site: Site) -> None:
    site.configure({"exec": PLUGIN})
    site.plugin_prints()
    with pytest.raises(EngineUnavailable, match="plugin did not print an ExecCredential"):
        await who()


async def test_several_files_are_merged_and_win_over_the_service_account(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.configure({"token": "of the second file"})
    (folder := tmp_path / "first").mkdir()
    (folder / "token").write_text("of the first file\n")
    users = [{"name": "it", "user": {"tokenFile": "token"}}]
    (folder / "config").write_text(json.dumps({"users": users}))
    paths = ["", tmp_path / "missing", folder / "config", tmp_path / "config"]
    monkeypatch.setenv("KUBECONFIG", os.pathsep.join(map(str, paths)))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr(credentials, "ACCOUNT", folder)
    assert await who() == "of the first file"


async def test_a_kubeconfig_in_yaml_is_read_and_never_quoted(site: Site) -> None:
    site.configure({"token": "ann"})
    path = site.folder / "config"
    text = yaml.safe_dump(json.loads(path.read_text()))
    path.write_text(text, encoding="utf-16", newline="\r\n")
    assert await who() == "ann"
    path.write_text(text.replace("token: ann", "token: !s3cret"))
    with pytest.raises(QuorateError, match="is not valid YAML") as caught:
        find_api_credentials()
    assert "s3cret" not in str(caught.value)


@pytest.mark.real
async def test_requests_go_through_the_proxy(site: Site) -> None:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(4096):
                writer.write(data)
        finally:
            writer.close()

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        back, forth = await asyncio.open_connection("127.0.0.1", site.port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, forth), copy(back, writer), return_exceptions=True)
        closed.set()

    closed = asyncio.Event()
    async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
        url = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        site.configure({"token": "ann"}, **{"proxy-url": url})
        assert await who() == "ann"
        await asyncio.wait_for(closed.wait(), 20)


@pytest.mark.parametrize(
    ("user", "cluster", "text"),
    [
        ({"token": "a", "as": "bob"}, {}, "`as`, which Quorate does not support"),
        ({"auth-provider": {"name": "oidc"}}, {}, "`auth-provider`"),
        ({}, {"proxy-url": "socks5://127.0.0.1:1"}, "http:// or https:// proxy"),
        ({"exec": {"command": "a"}}, {}, "lacks the field 'apiVersion'"),
    ],
)
async def test_what_is_not_supported_is_refused(
    site: Site, user: dict[str, Any], cluster: dict[str, Any], text: str
) -> None:
    site.configure(user, **cluster)
    with pytest.raises(QuorateError, match=text):
        find_api_credentials()
