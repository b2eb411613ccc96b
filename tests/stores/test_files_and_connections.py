"""Loads, sensors and backups against real servers: patterns, connections and SSH host keys."""

import asyncio
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import duckdb
import fsspec
import pytest
from fsspec.registry import _registry

from chaos.live.store_servers import PASSWORD, StoreServer
from cluster.backup.known_destinations_file import require_store_access
from cluster.backup.listing import has_log, list_backups
from cluster.backup.object_store import ObjectStoreFolder
from quorate import Client, sensors
from quorate.application.context import CURRENT, Context
from quorate.clients.large_outputs import LargeOutputStore, OutputMissing
from quorate.errors import RetryLater, Unavailable
from quorate.system.file_stores.known_hosts import HostKeyRefused
from quorate.system.file_stores.timed_file_system import connected
from quorate.tables import copy

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(300)]

only_sftp = pytest.mark.parametrize("server", ["sftp"], indirect=True)


def loaded_ids(source: str, folder: Path) -> list[int]:
    copy(source, f"sqlite:///{folder}/target.db#orders", replace=True)
    with closing(sqlite3.connect(folder / "target.db")) as database:
        return [row[0] for row in database.execute("SELECT id FROM orders ORDER BY rowid")]


def upload_rows(address: str, first: int, folder: Path) -> None:
    rows = folder / "rows.csv"
    duckdb.sql(f"COPY (SELECT range AS id FROM range({first}, {first + 100})) TO '{rows}'")
    copy(str(rows), address)


async def until_at_most(server: StoreServer, count: int) -> None:
    """S3 sessions close on the library's event loop."""
    for _ in range(50):
        if server.open_connections() <= count:
            return
        await asyncio.sleep(0.1)
    assert server.open_connections() <= count


@contextmanager
def in_job(max_retries: int) -> Iterator[None]:
    context = Context(1, 1, "t", max_retries=max_retries)
    token = CURRENT.set(lambda: context)
    try:
        yield
    finally:
        CURRENT.reset(token)


def look(address: str) -> Any:
    with in_job(max_retries=0):
        return sensors.file(address).wait_sync(timeout="1h")


async def test_a_pattern_loads_all_its_matches(server: StoreServer, tmp_path: Path) -> None:
    for suffix in ("parquet", "csv"):
        for name, first in (("c", 200), ("a", 0), ("b", 100)):
            upload_rows(f"{server.address}/day/{name}.{suffix}", first, tmp_path)
        for pattern in ("day/*", "day/?", "**/[abc]"):
            source = f"{server.address}/{pattern}.{suffix}"
            assert loaded_ids(source, tmp_path) == list(range(300))


async def test_a_sensor_returns_addresses_without_the_password(
    server: StoreServer, tmp_path: Path
) -> None:
    for name in ("a.csv", ".b.csv", "_temporary/c.csv"):
        upload_rows(f"{server.address}/day/{name}", 0, tmp_path)
    upload_rows(f"{server.address}/other/.a.csv", 0, tmp_path)
    expected = server.address.replace(f":{PASSWORD}", "") + "/day/a.csv"
    for pattern in ("day/a.csv", "day/*.csv", "*/a.csv", "d*/a*", "**"):
        assert look(f"{server.address}/{pattern}") == [expected]


@only_sftp
async def test_an_interrupted_upload_keeps_the_previous_file(
    server: StoreServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_half(client: Any, local_path: str, remote_path: str) -> None:
        with client.open(remote_path, "wb") as file:
            file.write(b"id\n")
        raise ConnectionError("interrupted")

    address = f"{server.address}/out.csv"
    upload_rows(address, 100, tmp_path)
    upload_rows(address, 0, tmp_path)
    monkeypatch.setattr("paramiko.SFTPClient.put", put_half)
    with pytest.raises(ConnectionError, match="interrupted"):
        upload_rows(address, 200, tmp_path)
    assert loaded_ids(address, tmp_path) == list(range(100))
    with connected(server.address) as (files, folder):
        assert files.ls(folder) == [f"{folder}/out.csv"]


async def test_no_connection_stays_open(server: StoreServer, tmp_path: Path) -> None:
    before = server.open_connections()
    errors = []  # Their frames keep the garbage collector from closing the connections.
    for _ in range(3):
        with pytest.raises(RetryLater) as waiting:
            look(f"{server.address}/late.csv")
        errors.append(waiting)
    upload_rows(f"{server.address}/late.csv", 0, tmp_path)
    assert len(look(f"{server.address}/late.csv")) == 1
    assert len(loaded_ids(f"{server.address}/late.csv", tmp_path)) == 100
    require_store_access(server.address)
    assert not has_log(server.address)
    assert list_backups(server.address) == []
    await until_at_most(server, before)

    async with Client("127.0.0.1:9") as client:
        reference = client.large_outputs.put(1, 1, b"1")
        for _ in range(3):  # Each failure replaces the connection.
            with pytest.raises(OutputMissing):
                client.large_outputs.fill(reference.replace(b"/1-1-", b"/2-1-"))
        await until_at_most(server, before + 1)
    await until_at_most(server, before)


async def test_a_chained_address_works_again_and_opens_no_further_connections(
    server: StoreServer, tmp_path: Path
) -> None:
    upload_rows(f"{server.address}/a.csv", 0, tmp_path)
    # fsspec caches the inner file system, with the endpoint of an earlier test's server.
    pytest.importorskip("s3fs").S3FileSystem.clear_instance_cache()
    before, closed = server.open_connections(), []
    for _ in range(3):
        with connected(f"simplecache::{server.address}/a.csv") as (files, path):
            assert files.cat_file(path).startswith(b"id")
        closed.append(files)
    await until_at_most(server, before + 1)


@only_sftp
async def test_a_changed_host_key_is_refused_until_it_is_trusted(
    server: StoreServer, tmp_path: Path
) -> None:
    outputs = LargeOutputStore()
    reference = outputs.put(1, 1, b"1")
    await server.change_host_keys()
    with pytest.raises(HostKeyRefused, match=r"differs .*ssh-keyscan"):
        ObjectStoreFolder(f"{server.address}/backups")
    with pytest.raises(HostKeyRefused), connected(f"simplecache::{server.address}"):
        pass
    with pytest.raises(Unavailable, match="ssh-keyscan"):
        outputs.fill(reference)
    await until_at_most(server, 0)
    await server.trust_host_key()
    assert outputs.fill(reference) == b"1"


@only_sftp
async def test_an_unknown_host_key_defers_sensors_and_loads(
    server: StoreServer, tmp_path: Path
) -> None:
    server.known_hosts.unlink()
    address = f"{server.address}/a.csv"
    with pytest.raises(RetryLater, match="ssh-keyscan"):
        look(address)
    for load in (partial(loaded_ids, address), partial(upload_rows, address, 0)):
        with in_job(max_retries=1), pytest.raises(RetryLater, match="ssh-keyscan"):
            load(tmp_path)
        with in_job(max_retries=0), pytest.raises(HostKeyRefused):
            load(tmp_path)


@only_sftp
async def test_one_known_key_of_any_type_is_enough(server: StoreServer) -> None:
    for algorithm in ("rsa-sha2-512", "ecdsa-sha2-nistp256"):
        await server.trust_host_key(algorithm)
        outputs = LargeOutputStore()
        assert outputs.fill(outputs.put(1, 1, b"1")) == b"1"


@only_sftp
async def test_sftp_works_if_another_package_has_taken_its_scheme(
    server: StoreServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = type("SSHFileSystem", (fsspec.AbstractFileSystem,), {"protocol": ("ssh", "sftp")})
    monkeypatch.setitem(_registry, "sftp", other)
    (tmp_path / "backup").write_bytes(b"123")
    with closing(ObjectStoreFolder(f"{server.address}/backups")) as store:
        store.put(tmp_path / "backup", "backup")
        assert store.sizes() == {"backup": 3}
    assert fsspec.get_filesystem_class("sftp") is other


def test_a_large_file_loads_from_an_http_server_without_ranges(tmp_path: Path) -> None:
    rows = 70_000
    lines = (f"{number},{'x' * 100}\n" for number in range(rows))
    (tmp_path / "large.csv").write_text("id,note\n" + "".join(lines))
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as http:
        threading.Thread(target=http.serve_forever, daemon=True).start()
        try:
            ids = loaded_ids(f"http://127.0.0.1:{http.server_port}/large.csv", tmp_path)
        finally:
            http.shutdown()
    assert ids == list(range(rows))
