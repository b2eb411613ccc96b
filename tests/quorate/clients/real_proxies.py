"""Runs a real reverse proxy, and creates its certificates."""

import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest


@contextmanager
def serving(port: int, name: str, *arguments: str | Path) -> Iterator[None]:
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if program is None:
        pytest.skip(f"{name} is not installed")
    with subprocess.Popen([program, *arguments]) as process:
        try:
            while True:
                assert process.poll() is None
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        break
                time.sleep(0.01)
            yield
        finally:
            process.terminate()


def write_certificates(folder: Path) -> dict[str, Any]:
    certificates = pytest.importorskip("quorate.cli.access.certificates")
    authority = certificates.make_authority(timedelta(days=9))
    own = certificates.issue(authority, ["127.0.0.1:7001"], [], timedelta(days=3))
    (folder / "ca").write_bytes(authority.certificate_pem())
    (folder / "cert").write_bytes(own.certificate_pem())
    (folder / "key").write_bytes(own.key_pem())
    return {f"tls_{name}": folder / name for name in ("ca", "cert", "key")}
