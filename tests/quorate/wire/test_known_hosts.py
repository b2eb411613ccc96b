"""Tests the reader of `known_hosts`. `tests/stores` checks the keys of a real server."""

from pathlib import Path

import pytest

from quorate.system.file_stores import known_hosts
from quorate.system.file_stores.known_hosts import HostKeyRefused, KnownHost

HASHED_NAME = "|1|B11DsF7ck9pr+F6bEXUal9UhU1Q=|ZcZ8Yftb2jnE08rZRigQi5wlgMA="  # by `ssh-keygen -H`


@pytest.fixture(params=["user", "system"])
def file(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(known_hosts, "SYSTEM_FILE", str(tmp_path / "ssh_known_hosts"))
    (tmp_path / ".ssh").mkdir()
    return tmp_path / (".ssh/known_hosts" if request.param == "user" else "ssh_known_hosts")


@pytest.mark.parametrize(
    "content",
    [
        b"10.0.0.1,files.example  ssh-ed25519 KEY a comment\n",
        b"files.example ssh-ed25519 OLD\nfiles.example ssh-ed25519 KEY\n",
        b"@cert-authority * ssh-rsa CA\n|1|x|y ssh-rsa A\nfiles.example ssh-ed25519 KEY",
        f"{HASHED_NAME} ssh-ed25519 KEY\n".encode(),
        "files.example ssh-ed25519 KEY\r\n".encode("utf-16"),
        "# Müller\nfiles.example ssh-ed25519 KEY Müller\n".encode("latin-1"),
    ],
)
def test_a_listed_key_is_trusted(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    host = KnownHost("Files.example", 22)
    host.require_trusted("KEY", "SHA256:abc")
    assert host.key_types == {"ssh-ed25519"}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("files.example ssh-ed25519 KEY", "ssh-keyscan -p 2222 files.example"),
        ("#,[files.example]:2222 ssh-ed25519 KEY", "is in neither"),
        ("@cert-authority [files.example]:2222 ssh-ed25519 KEY", "is in neither"),
        ("[files.example]:2222 ssh-ed25519 OLD", "differs .* `ssh-keygen -f .*known_hosts -R"),
        ("[files.example]:2222 ssh-ed25519 KEY\n@revoked * ssh-ed25519 KEY", "is revoked"),
    ],
)
def test_any_other_key_is_refused(file: Path, content: str, message: str) -> None:
    file.write_text(content)
    with pytest.raises(HostKeyRefused, match=f"SHA256:abc.*{message}"):
        KnownHost("files.example", 2222).require_trusted("KEY", "SHA256:abc")
