"""Tests HTTPS: a changed certificate is reloaded, and fast connections work over TLS."""

import asyncio
import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest
from acceptor_rig import Served, post
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from cluster.api.http.tls import ServerCertificate, peer_ssl_context
from cluster.consensus.network.tls import TlsContexts
from cluster.consensus.public_types import TlsFiles
from cluster.settings import Settings, SettingsError
from cluster.startup.preflight import NodeStartError
from quorate import Client
from quorate.cli.access.certificates import Pair, issue, make_authority
from quorate.testing import local_node

YEAR = timedelta(days=365)


def write(folder: Path, authority: Pair, name: str = "n", days: float = 30) -> tuple[Path, Path]:
    made = issue(authority, ["127.0.0.1:7001"], ["localhost"], timedelta(days=days))
    cert, key = folder / f"{name}.crt", folder / f"{name}.key"
    cert.write_bytes(made.certificate_pem())
    key.write_bytes(made.key_pem())
    return cert, key


def write_with(
    authority: Pair, own: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey, cert: Path, key: Path
) -> int:
    """Writes a certificate for the private key `own`, and returns its serial number."""
    like = issue(authority, ["127.0.0.1:7001"], ["localhost"], timedelta(days=30)).certificate
    made = x509.CertificateBuilder(
        like.issuer, like.subject, own.public_key(), x509.random_serial_number(),
        like.not_valid_before_utc, like.not_valid_after_utc,
    )  # fmt: skip
    for kind in (x509.SubjectAlternativeName, x509.AuthorityKeyIdentifier):
        same = like.extensions.get_extension_for_class(kind)
        made = made.add_extension(same.value, same.critical)
    signed = made.sign(authority.key, hashes.SHA256())
    cert.write_bytes(signed.public_bytes(Encoding.PEM))
    key.write_bytes(own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return signed.serial_number


async def test_the_api_speaks_https_and_takes_a_new_certificate(
    served: Served, tmp_path: Path
) -> None:
    authority = make_authority(YEAR)
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate_pem())
    cert, key = write(tmp_path, authority)
    shown = ServerCertificate(cert, key)
    await served.acceptor.close(0.0)
    await served.acceptor.open("127.0.0.1", 0, shown)
    trusted = ssl.create_default_context(cafile=str(ca))

    async def ask() -> tuple[bytes, int]:
        """Returns the start of the status line and the serial number of the certificate."""
        async with asyncio.timeout(60):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", served.acceptor.port, ssl=trusted
            )
            found = writer.get_extra_info("peercert")["serialNumber"]
            for head in ("", "X-Other: not for the short way"):
                writer.write(post(b'{"name":"t"}', *filter(None, [head])))
                answer = await reader.readuntil(b"\r\n\r\n")
                assert answer.startswith(b"HTTP/1.1 201")
                length = int(answer.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
                await reader.readexactly(length)
            writer.close()
            return answer[:12], int(found, 16)

    before = served.acceptor.submitted_total
    _, first = await ask()
    assert served.acceptor.submitted_total == before + 1
    cert.write_bytes(b"half")
    shown.refresh()
    assert (await ask())[1] == first
    write(tmp_path, authority)
    os.utime(cert, (1, 1))
    shown.refresh()
    assert (await ask())[1] != first
    for stamp, kind in enumerate(
        (rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1())), 2
    ):
        number = write_with(authority, kind, cert, key)
        os.utime(cert, (stamp, stamp))
        shown.refresh()
        assert (await ask())[1] == number, "the old one is still shown"


def test_mismatched_or_missing_tls_files_are_reported(tmp_path: Path) -> None:
    authority = make_authority(YEAR)
    cert, key = write(tmp_path, authority)
    _, other = write(tmp_path, authority, "other")
    with pytest.raises(NodeStartError, match="made together"):
        ServerCertificate(cert, other)
    with pytest.raises(NodeStartError, match=r"http_tls_key = .* cannot be read"):
        ServerCertificate(cert, tmp_path / "none")
    with pytest.raises(SettingsError, match="belong together"):
        Settings(http_tls_cert=cert)
    with pytest.raises(NodeStartError, match="http_tls_ca"):
        peer_ssl_context(Settings(http_tls_cert=cert, http_tls_key=key, http_tls_ca=key))


async def test_new_connections_to_other_nodes_use_the_current_authorities(
    served: Served, tmp_path: Path
) -> None:
    old, new = make_authority(YEAR), make_authority(YEAR)
    ca = tmp_path / "ca.crt"
    ca.write_bytes(old.certificate_pem())
    cert, key = write(tmp_path, new)
    await served.acceptor.close(0.0)
    await served.acceptor.open("127.0.0.1", 0, ServerCertificate(cert, key))
    trusted = peer_ssl_context(Settings(http_tls_cert=cert, http_tls_key=key, http_tls_ca=ca))
    connector = aiohttp.TCPConnector(ssl=trusted, force_close=True)
    async with aiohttp.ClientSession(connector=connector) as session:

        async def connects_with(authorities: bytes) -> bool:
            ca.write_bytes(authorities)
            try:
                async with session.get(f"https://127.0.0.1:{served.acceptor.port}/livez"):
                    return True
            except aiohttp.ClientConnectorCertificateError:
                return False

        assert not await connects_with(old.certificate_pem())
        assert await connects_with(old.certificate_pem() + new.certificate_pem())
        assert await connects_with(b"half")
        assert not await connects_with(old.certificate_pem())


async def test_a_node_warns_until_its_expiring_api_certificate_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = make_authority(YEAR)
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate_pem())
    cert, key = write(tmp_path, authority, days=1)
    async with (
        local_node(http_tls_cert=cert, http_tls_key=key, http_tls_ca=ca) as url,
        Client(url.replace("http:", "https:"), tls_ca=ca) as client,
    ):

        async def get(path: str) -> str:
            return (await client.transport.request("GET", path)).body.decode()

        warning = "The TLS certificate of the API expires in 1.0 days"
        assert warning in await get("/v1/cluster")
        assert "quorate_http_tls_days_left 1.0" in await get("/metrics")
        await asyncio.sleep(20)
        assert caplog.text.count(warning) == 1
        write(tmp_path, authority)
        await asyncio.sleep(6)
        assert "TLS certificate" not in await get("/v1/cluster")
        assert "quorate_http_tls_days_left 30.0" in await get("/metrics")


def test_the_expiry_of_an_expired_certificate_is_known(tmp_path: Path) -> None:
    cert, key = write(tmp_path, make_authority(YEAR), days=-0.001)
    expires = ServerCertificate(cert, key).expires
    assert expires is not None
    assert expires < datetime.now(UTC)


def with_validity(authority: Pair, days: int) -> bytes:
    """Returns another certificate for the CA's key. `issue` refuses to outlive a CA."""
    old = authority.certificate
    builder = x509.CertificateBuilder(
        old.issuer,
        old.subject,
        old.public_key(),
        x509.random_serial_number(),
        old.not_valid_before_utc,
        datetime.now(UTC) + timedelta(days=days),
        [*old.extensions],
    )
    return builder.sign(authority.key, hashes.SHA256()).public_bytes(Encoding.PEM)


def api_certificate(cert: Path, key: Path, ca: Path | None) -> ServerCertificate:
    made = ServerCertificate.of(Settings(http_tls_cert=cert, http_tls_key=key, http_tls_ca=ca))
    assert made is not None
    return made


@pytest.mark.parametrize("used_by", ["the API", "Raft"])
def test_a_certificate_expires_with_its_ca(tmp_path: Path, used_by: str) -> None:
    authority, ca = make_authority(YEAR), tmp_path / "ca.crt"
    unused = make_authority(timedelta(days=1)).certificate_pem()
    ca.write_bytes(unused + with_validity(authority, days=3))
    cert, key = write(tmp_path, authority)
    held = (
        TlsContexts(TlsFiles(ca=ca, cert=cert, key=key), "127.0.0.1:7001")
        if used_by == "Raft"
        else api_certificate(cert, key, ca)
    )
    assert held.days_left() == pytest.approx(3, abs=0.1)
    assert held.warn_of_expiry()
    ca.write_bytes(authority.certificate_pem())
    assert held.refresh()
    assert held.days_left() == pytest.approx(30, abs=0.1)


@pytest.mark.parametrize("has_ca", [False, True])
def test_an_expired_certificate_does_not_replace_a_valid_one(
    tmp_path: Path, has_ca: bool, caplog: pytest.LogCaptureFixture
) -> None:
    authority, ca = make_authority(YEAR), tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate_pem())
    held = api_certificate(*write(tmp_path, authority), ca if has_ca else None)
    before = held.expires
    write(tmp_path, authority, days=-0.001)
    assert not held.refresh()
    assert held.expires == before
    assert "certificate has expired" in caplog.text


def test_a_certificate_of_another_ca_is_used_once_that_ca_is_trusted(tmp_path: Path) -> None:
    old, new, ca = make_authority(YEAR), make_authority(YEAR), tmp_path / "ca.crt"
    ca.write_bytes(old.certificate_pem())
    held = api_certificate(*write(tmp_path, old), ca)
    write(tmp_path, new)
    assert not held.refresh()
    ca.write_bytes(old.certificate_pem() + new.certificate_pem())
    assert held.refresh()


def test_any_certificate_replaces_one_that_is_untrusted_or_has_expired(tmp_path: Path) -> None:
    trusted, other, ca = make_authority(YEAR), make_authority(YEAR), tmp_path / "ca.crt"
    ca.write_bytes(trusted.certificate_pem())
    held = api_certificate(*write(tmp_path, other), ca)
    for authority in (other, trusted):
        write(tmp_path, authority)
        os.utime(tmp_path / "n.crt", (1, 1 + (authority is trusted)))
        assert held.refresh()
    held.expires = datetime.now(UTC) - timedelta(days=1)
    write(tmp_path, other)
    assert held.refresh()
