"""Reads the SSH host keys that the user trusts.

paramiko's own reader fails on a file with a `@cert-authority` or `@revoked` line, and accepts only
the first of two keys that a host has during a rotation.
"""

import base64
import hmac
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

USER_FILE = "~/.ssh/known_hosts"
SYSTEM_FILE = "/etc/ssh/ssh_known_hosts"
SSH_PORT = 22
HASHED = "|1|"  # starts a host name that `HashKnownHosts` has hidden
REVOKED = "@revoked"


class HostKeyRefused(ConnectionError):
    """An SFTP server's key is not trusted. The failure is temporary, because every new connection
    reads the files again."""


class _Entry(NamedTuple):
    file: Path
    marker: str
    names: str
    key_type: str
    key: str  # in base64


class KnownHost:
    """What the `known_hosts` files say about one server."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host.lower()
        self._port = port
        self._name = self._host if port == SSH_PORT else f"[{self._host}]:{port}"
        self._user_file = Path(os.path.expanduser(USER_FILE))  # noqa: PTH111 - Path's may raise
        entries = [*_entries(self._user_file), *_entries(Path(SYSTEM_FILE))]
        self._revoked = {each.key for each in entries if each.marker == REVOKED}
        self._trusted = [each for each in entries if not each.marker and self._is_named(each)]
        self.key_types = {each.key_type for each in self._trusted}

    def _is_named(self, entry: _Entry) -> bool:
        if not entry.names.startswith(HASHED):
            return self._name in entry.names.lower().split(",")
        salt, _, digest = entry.names.removeprefix(HASHED).partition("|")
        try:
            expected = hmac.digest(base64.b64decode(salt), self._name.encode(), "sha1")
            return base64.b64decode(digest) == expected
        except ValueError:  # Like ssh, skip a damaged line.
            return False

    def require_trusted(self, key: str, fingerprint: str) -> None:
        """Raises HostKeyRefused unless the files have this key for the server."""
        subject = f"the host key of the SFTP server {self._name} ({fingerprint})"
        if key in self._revoked:
            raise HostKeyRefused(f"{subject} is revoked in known_hosts: give the server a new key")
        if any(each.key == key for each in self._trusted):
            return
        scan = f"ssh-keyscan -p {self._port} {self._host}"
        advice = "Check the fingerprint with the server's owner, and then run"
        if not self._trusted:
            raise HostKeyRefused(
                f"{subject} is in neither {self._user_file} nor {SYSTEM_FILE}. {advice} "
                f"`{scan} | sudo tee -a {SYSTEM_FILE}`"
            )
        file = self._trusted[0].file
        raise HostKeyRefused(
            f"{subject} differs from the key in {file}, so another machine may be answering. "
            f"{advice} `ssh-keygen -f {file} -R '{self._name}'` and `{scan} >> {file}`"
        )


def _entries(file: Path) -> Iterator[_Entry]:
    try:
        raw = file.read_bytes()
    except OSError:  # A service may have no home folder, or no right to enter it.
        return
    # Keys are ASCII. Comments may be anything.
    text = raw.decode(json.detect_encoding(raw), "replace")
    for line in text.splitlines():
        fields = line.split()
        marker = fields.pop(0) if fields and fields[0].startswith("@") else ""
        if len(fields) >= 3 and not fields[0].startswith("#"):
            yield _Entry(file, marker, *fields[:3])
