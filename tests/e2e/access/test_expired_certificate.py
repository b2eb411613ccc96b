"""The https certificate of the leader expires, while Raft keeps working."""

import asyncio
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from chaos.live.processes import LocalCluster
from quorate import Client

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(300)]

VALID = timedelta(seconds=45)


def write_certificate(stem: Path, lifetime: timedelta) -> bytes:
    """Writes a self-signed certificate and its key, and returns the certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN={stem.name}")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + lifetime)
    addresses = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    certificate = builder.add_extension(addresses, critical=False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    stem.with_suffix(".key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    stem.with_suffix(".crt").write_bytes(certificate.public_bytes(pem))
    return certificate.public_bytes(pem)


async def test_the_leader_hands_over_and_the_problem_names_the_cause(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    sick, follower, _ = cluster.nodes
    trusted = tmp_path / "trusted.crt"
    certificates = []
    for node in cluster.nodes:
        stem = tmp_path / node.name
        certificates.append(write_certificate(stem, VALID if node is sick else timedelta(days=90)))
        node.argv += [f"--http-tls-cert={stem}.crt", f"--http-tls-key={stem}.key"]
        node.argv += [f"--http-tls-ca={trusted}"]
    trusted.write_bytes(b"".join(certificates))
    url = f"https://{follower.http}"
    try:
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        async with Client(url, tls_ca=trusted, follow_members=False, retry_seconds=30) as client:
            await client.transport.json("POST", "/v1/cluster/transfer", {"to": sick.node_id})
            while "health check api_reach fails" not in sick.log_text():  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            await client.submit("report", delay=86_400)
            while "hands over" not in sick.log_text():  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            await asyncio.sleep(5)
            problems = await client.problems.list(consistency="leader")
        (problem,) = (each for each in problems if each.severity == "critical")
        assert (problem.kind, problem.subject) == ("api_unreachable", sick.node_id)
        assert f"https://{sick.http}" in problem.text
        assert "its certificate was refused (certificate has expired)" in problem.text
    finally:
        await cluster.kill()
