"""Real object stores on loopback: SeaweedFS and moto for S3, and rclone for SFTP."""

import asyncio
import json
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from chaos.byte_search import kinds_of, marks_in
from chaos.live.processes import Child, free_ports

PROGRAMS = {"seaweedfs": "weed", "moto": "moto_server", "sftp": "rclone"}
BUCKET = "bucket"
PASSWORD = "password-of-the-store"
START_TRIES = 120
IDENTITIES = {
    "admin": ["Admin", "Read", "Write", "List"],
    "team": [f"{action}:{BUCKET}/team/*" for action in ("Read", "Write", "List")],
}
DENY_DELETIONS = {
    "Effect": "Deny",
    "Principal": "*",
    "Action": "s3:DeleteObject",
    "Resource": f"arn:aws:s3:::{BUCKET}/*",
}


class StoreServer:
    """One server. `address` and `environment` give access to the prefix `team`. SeaweedFS allows
    nothing else with them."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.kind = kind
        self._folder = folder
        self._data = folder / "data"
        self._data.mkdir(parents=True)
        self._ports = free_ports(8)
        self._port = self._ports[0]
        self._host_keys = folder / "host-keys"
        self.known_hosts = folder / ".ssh" / "known_hosts"
        self._child = Child(kind, self._command(), folder, {"HOME": str(folder)})
        self.address = f"s3://{BUCKET}/team"
        if kind == "sftp":
            self.address = f"sftp://team:{PASSWORD}@127.0.0.1:{self._port}/team"
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._port}",
            "AWS_ACCESS_KEY_ID": "team",
            "AWS_SECRET_ACCESS_KEY": PASSWORD,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "HOME": str(folder),
        }

    def _command(self) -> list[str]:
        program = PROGRAMS[self.kind]
        if self.kind == "moto":
            return [program, "--host", "127.0.0.1", "--port", str(self._port)]
        if self.kind == "sftp":
            login = ["--user", "team", "--pass", PASSWORD, "--authorized-keys", ""]
            place = [str(self._data), "--addr", f"127.0.0.1:{self._port}"]
            return [program, "serve", "sftp", *place, *login, "--cache-dir", str(self._host_keys)]
        identities = [
            {
                "name": name,
                "credentials": [{"accessKey": name, "secretKey": PASSWORD}],
                "actions": to,
            }
            for name, to in IDENTITIES.items()
        ]
        config = self._folder / "s3.json"
        config.write_text(json.dumps({"identities": identities}))
        parts = ("s3", "master", "volume", "filer")
        names = [f"{part}.port{suffix}" for part in parts for suffix in ("", ".grpc")]
        return [
            *(program, "server", f"-dir={self._data}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-master.telemetry=false", "-volume.max=100", "-master.volumeSizeLimitMB=512"),
            *("-s3", "-s3.port.iceberg=0", f"-s3.config={config}"),
            *(f"-{name}={port}" for name, port in zip(names, self._ports, strict=True)),
        ]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[StoreServer]:
        try:
            await self._start()
            if self.kind == "sftp":
                await self.trust_host_key()
            else:
                await self.s3("create_bucket")
            yield self
        finally:
            await self._child.kill()

    async def _start(self) -> None:
        await self._child.start()
        for _ in range(START_TRIES):
            with suppress(OSError):
                _, writer = await asyncio.open_connection("127.0.0.1", self._port)
                writer.close()
                return
            await asyncio.sleep(0.5)
        raise RuntimeError(f"{self.kind} does not listen: {self._child.log_text()[-2000:]}")

    async def trust_host_key(self, algorithm: str = "ssh-ed25519") -> None:
        """Makes one of the SFTP server's keys the only line of `known_hosts`."""
        line = await asyncio.to_thread(self._known_hosts_line, algorithm)
        self.known_hosts.parent.mkdir(exist_ok=True)
        self.known_hosts.write_text(line)

    def _known_hosts_line(self, algorithm: str) -> str:
        import paramiko

        with paramiko.Transport(("127.0.0.1", self._port)) as transport:
            transport.get_security_options().key_types = [algorithm]
            transport.start_client()
            key = transport.get_remote_server_key()
        return f"[127.0.0.1]:{self._port} {key.get_name()} {key.get_base64()}\n"

    async def change_host_keys(self) -> None:
        shutil.rmtree(self._host_keys)
        await self._restart()

    def open_connections(self) -> int:
        """Returns how many sockets of this process are connected to the server."""
        remotes = (each.raddr for each in psutil.Process().net_connections())
        return sum(remote == ("127.0.0.1", self._port) for remote in remotes)

    async def s3(self, method: str, **parameters: Any) -> Any:
        """Makes a request about the bucket, as an administrator."""
        return await asyncio.to_thread(self._admin().call_s3, method, Bucket=BUCKET, **parameters)

    def _admin(self) -> Any:
        import fsspec

        endpoint = self.environment["AWS_ENDPOINT_URL"]
        return fsspec.filesystem("s3", key="admin", secret=PASSWORD, endpoint_url=endpoint)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """The kernel goes on accepting connections, which get no response."""
        self._child.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._child.signal(signal.SIGCONT)

    @property
    def can_deny_deletions(self) -> bool:
        return self.kind != "seaweedfs"  # It applies no policy to a bulk deletion.

    @asynccontextmanager
    async def denying_deletions(self) -> AsyncIterator[None]:
        """The SFTP server denies writes too."""
        if self.kind == "sftp":
            await self._restart("--read-only")
            yield
            await self._restart()
            return
        allow = DENY_DELETIONS | {"Effect": "Allow", "Action": "s3:*"}
        policy = {"Version": "2012-10-17", "Statement": [allow, DENY_DELETIONS]}
        await self.s3("put_bucket_policy", Policy=json.dumps(policy))
        yield
        await self.s3("delete_bucket_policy")

    async def _restart(self, *flags: str) -> None:
        await self._child.kill()
        command = [*self._command(), *flags]
        self._child = Child(self.kind, command, self._folder, {"HOME": str(self._folder)})
        await self._start()

    async def files(self, folder: str) -> dict[str, bytes]:
        """Returns the files below `team/FOLDER`, by path."""
        return await asyncio.to_thread(self._read_files, f"team/{folder}")

    def _read_files(self, prefix: str) -> dict[str, bytes]:
        if self.kind == "sftp":
            paths = [str(each) for each in (self._data / prefix).rglob("*") if each.is_file()]
        else:
            self._admin().invalidate_cache()
            paths = self._admin().find(f"{BUCKET}/{prefix}")
        found = {}
        for path in paths:
            with suppress(FileNotFoundError):
                is_local = self.kind == "sftp"
                found[path] = Path(path).read_bytes() if is_local else self._admin().cat_file(path)
        return found

    async def kinds_of(self, person: str, folder: str) -> set[str]:
        files = await self.files(folder)
        return {kind for data in files.values() for kind in kinds_of(person, marks_in(data))}
