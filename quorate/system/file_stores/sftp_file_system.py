"""fsspec's SFTP file system, with a check of the server's host key before the login."""

import re
import weakref
from functools import partial
from typing import Any

import paramiko
from fsspec.implementations.sftp import SFTPFileSystem
from paramiko.sftp import CMD_CLOSE, CMD_OPEN, SFTP_FLAG_CREATE, SFTP_FLAG_WRITE

from .known_hosts import SSH_PORT, KnownHost

_SERVER = re.compile(r"\w+://[^/]*")


class CheckedSFTPFileSystem(SFTPFileSystem):  # type: ignore[misc]
    """Raises HostKeyRefused for a server that is not in `known_hosts`."""

    cachable = False

    def __init__(self, host: str, host_key_policy: str = "reject", **options: Any) -> None:
        if host_key_policy != "reject":
            raise ValueError("remove host_key_policy, and add the server's key to known_hosts")
        super().__init__(host, **options)

    def _connect(self) -> None:
        known = KnownHost(self.host, self.ssh_kwargs.get("port", SSH_PORT))
        self.client = paramiko.SSHClient()
        # The client itself knows no keys, so it asks the policy about every key.
        self.client.set_missing_host_key_policy(_RequireKnownKey(known))
        close = weakref.finalize(self, self.client.close)
        try:
            transport = partial(_transport, known.key_types)
            self.client.connect(self.host, transport_factory=transport, **self.ssh_kwargs)
            self.ftp = self.client.open_sftp()
        except BaseException:
            close()
            raise

    def create_empty(self, path: str, mode: int) -> None:
        """paramiko's `open` sends no mode, so others could open the file before a `chmod`."""
        attributes = paramiko.SFTPAttributes()
        attributes.st_mode = mode
        flags = SFTP_FLAG_CREATE | SFTP_FLAG_WRITE
        _, response = self.ftp._request(CMD_OPEN, path, flags, attributes)
        self.ftp._request(CMD_CLOSE, response.get_binary())

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        """fsspec would cut the path at the wildcard `?`, as if a query began there."""
        server = _SERVER.match(path)
        return path[server.end() :] if server else path

    @staticmethod
    def _get_kwargs_from_urls(urlpath: str) -> dict[str, Any]:
        server = _SERVER.match(urlpath)
        return dict(SFTPFileSystem._get_kwargs_from_urls(server[0] if server else urlpath))


class _RequireKnownKey:
    """A paramiko `MissingHostKeyPolicy`."""

    def __init__(self, known: KnownHost) -> None:
        self._known = known

    def missing_host_key(self, client: Any, hostname: str, key: Any) -> None:
        self._known.require_trusted(key.get_base64(), key.fingerprint)


def _transport(known_types: set[str], socket: Any, **options: Any) -> Any:
    """A server has keys of several types. Like ssh, this asks first for the types that it knows."""

    def is_unknown(algorithm: str) -> bool:
        return ("ssh-rsa" if algorithm.startswith("rsa-sha2-") else algorithm) not in known_types

    transport = paramiko.Transport(socket, **options)
    security = transport.get_security_options()
    security.key_types = sorted(security.key_types, key=is_unknown)
    return transport
