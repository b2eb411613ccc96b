"""Creates a certificate authority and its certificates."""

from pathlib import Path

from quorate.cli import main


def authority(folder: Path) -> Path:
    assert main(["tls", "ca", "--out", str(folder)]) == 0
    return folder


def issue(ca: Path, out: Path, *nodes: str) -> list[str]:
    """Issues a certificate for these node ids, and returns the flags that use it."""
    named = [part for node in nodes for part in ("--node", node)]
    assert main(["tls", "cert", "--ca", str(ca), "--out", str(out), *named]) == 0
    (certificate,) = (path for path in out.glob("*.crt") if path.name != "ca.crt")
    flags = ["--raft-tls-ca", str(ca / "ca.crt"), "--raft-tls-cert", str(certificate)]
    return [*flags, "--raft-tls-key", str(certificate.with_suffix(".key"))]
