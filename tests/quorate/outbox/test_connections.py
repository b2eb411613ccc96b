"""The relay's connection has time limits, and leaves the application's connections alone."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlsplit

import pytest
from consensus_helpers import until

from quorate.contrib.outbox import database_drivers as databases
from quorate.contrib.outbox import relay_connection
from quorate.contrib.outbox.database_drivers import database_at
from quorate.contrib.outbox.row_claims import RowClaimer
from quorate.outbox import Relay

pytestmark = pytest.mark.real
on_servers = pytest.mark.parametrize("address", ["postgresql", "mariadb"], indirect=True)


class Proxy:
    """Forwards connections to a database, and can drop all bytes of those that are open."""

    def __init__(self, port: int) -> None:
        self.address = ""
        self.dropped = 0
        self.silent_from = b""  # a connection goes silent after it has passed these bytes on
        self._port = port
        self._silent: set[object] = set()
        self.writers: list[asyncio.StreamWriter] = []

    def silence(self) -> None:
        self._silent.update(self.writers)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, server = await asyncio.open_connection("127.0.0.1", self._port)
        self.writers += (writer, server)
        await asyncio.gather(
            self._copy(reader, server, writer), self._copy(answers, writer, server)
        )

    async def _copy(self, reader: asyncio.StreamReader, writer: Any, back: Any) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if writer in self._silent:
                    self.dropped += 1
                    continue
                writer.write(data)
                if self.silent_from and self.silent_from in data:
                    self.silent_from = b""
                    self._silent.update((writer, back))
        if writer not in self._silent:
            writer.close()


@asynccontextmanager
async def proxy_to(address: str) -> AsyncIterator[Proxy]:
    port = urlsplit(address).port
    assert port is not None
    proxy = Proxy(port)
    server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    proxy.address = address.replace(f":{port}/", f":{server.sockets[0].getsockname()[1]}/")
    try:
        yield proxy
    finally:
        server.close()
        for writer in proxy.writers:
            writer.close()
        await asyncio.sleep(0)


@pytest.fixture
def short_limits(any_shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only for relays. The shop connects first, so its own connection keeps the long limits."""
    monkeypatch.setattr(relay_connection, "SILENCE_SECONDS", 1.0)
    monkeypatch.setattr(relay_connection, "IDLE_SECONDS", 1.0)
    monkeypatch.setattr(relay_connection, "LOCK_SECONDS", 0.1)


@pytest.mark.counts_work
@on_servers
@pytest.mark.parametrize("statement", [b"error = NULL WHERE id IN", b"DELETE"])
@pytest.mark.usefixtures("short_limits")
async def test_a_connection_that_goes_silent_with_locks_is_replaced(
    any_shop: Any, statement: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    shop = any_shop
    shop.write(range(5), key="page", on_conflict="in_order")
    async with proxy_to(shop.address) as proxy:
        proxy.silent_from = statement
        async with Relay(proxy.address, shop.app):
            await shop.emptied()
            await until(lambda: "has recovered" in caplog.text)
    assert await shop.arrived() == [*range(5)]
    assert "did not answer within 1 s" in caplog.text


@pytest.mark.counts_work
@pytest.mark.parametrize("address", ["postgresql"], indirect=True)
@pytest.mark.usefixtures("short_limits")
async def test_psycopg2_gives_up_on_a_silent_connection_too(
    any_shop: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("psycopg2", reason="pip install --group databases")
    monkeypatch.setattr(databases, "_driver", lambda *names: "psycopg2")
    any_shop.write(range(5), key="page", on_conflict="in_order")
    async with proxy_to(any_shop.address) as proxy:
        proxy.silent_from = b"DELETE"
        async with Relay(proxy.address, any_shop.app):
            await any_shop.emptied()
    assert await any_shop.arrived() == [*range(5)] and "did not answer" in caplog.text


@pytest.mark.parametrize("address", ["postgresql"], indirect=True)
async def test_sigterm_ends_a_relay_whose_connection_is_silent(any_shop: Any) -> None:
    program = (
        "import sys; from quorate.cli import main;"
        "from quorate.contrib.outbox import relay_connection, relay;"
        "relay_connection.SILENCE_SECONDS = 3600;"
        "relay.LAST_SECONDS = relay.CLOSE_SECONDS = 0.1;"
        "sys.exit(main())"
    )
    any_shop.write(range(1))
    async with proxy_to(any_shop.address) as proxy:
        argv = ["outbox", "relay", proxy.address, "--nodes", any_shop.app.client.transport.node]
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, *argv)
        try:
            await any_shop.emptied()
            proxy.silence()
            await until(lambda: proxy.dropped)
            process.send_signal(signal.SIGTERM)
            assert await asyncio.wait_for(process.wait(), 30) == 0
        finally:
            with suppress(ProcessLookupError):
                process.kill()


@on_servers
def test_a_locked_table_is_reported(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_connection, "LOCK_SECONDS", 0.1)
    is_mysql = address.startswith("mysql")
    lock = "LOCK TABLES quorate_outbox WRITE" if is_mysql else "BEGIN; LOCK TABLE quorate_outbox"
    with closing(database_at(address).connect()) as migration:
        migration.cursor().execute(lock)
        with pytest.raises(relay_connection.Locked, match="has locked the outbox"):
            RowClaimer(database_at(address)).listing(1)


def pooled_sessions(address: str) -> set[Any]:
    """The settings and prepared statements of each server connection in the pool."""
    from chaos.live.databases import PgBouncer

    with ExitStack() as stack:
        found = set()
        for _ in range(PgBouncer.POOL_SIZE):
            link = stack.enter_context(database_at(address).connect())
            link.execute("BEGIN")
            found.add(
                link.execute(
                    "SELECT pg_backend_pid(), current_setting('transaction_isolation'), "
                    "(SELECT string_agg(name || setting, ' ' ORDER BY name) FROM pg_settings), "
                    "(SELECT count(*) FROM pg_prepared_statements)"
                ).fetchone()
            )
        return found


@pytest.fixture
def serializable_address(postgresql: Any, pgbouncer_server: Any) -> str:
    """Through PgBouncer, of a database whose defaults do not suit a relay."""
    with database_at(postgresql.url).connect() as link:
        for setting in ("default_transaction_isolation = serializable", "synchronous_commit = off"):
            link.execute(f"ALTER DATABASE {postgresql.name} SET {setting}")
    return str(replace(postgresql, port=pgbouncer_server.port).url)


@pytest.mark.counts_work
@pytest.mark.parametrize("address", ["serializable"], indirect=True)
async def test_relays_leave_the_sessions_of_pgbouncer_as_they_found_them(
    any_shop: Any, caplog: pytest.LogCaptureFixture
) -> None:
    shop = any_shop
    before = pooled_sessions(shop.address)
    assert {isolation for _, isolation, *_ in before} == {"serializable"}
    one, other = Relay(shop.address, shop.app), Relay(shop.address, shop.app)
    one.rows_max = other.rows_max = 5
    shop.write(range(200))
    async with one, other:
        await shop.emptied()
    assert await shop.submitted() == [*range(200)]
    assert [each.message for each in caplog.records if each.name == "quorate.outbox"] == []
    assert pooled_sessions(shop.address) == before
    with closing(relay_connection.Connection(database_at(shop.address))) as link:
        asked = (
            "SELECT current_setting('transaction_isolation'), current_setting('synchronous_commit')"
        )
        assert link.ask(asked) == [("read committed", "on")]


DJANGO_PROJECT = """
import sys, time
from urllib.parse import urlsplit
import django
from django.conf import settings

server = urlsplit(sys.argv[1])
options = {"pool": {"min_size": 1, "max_size": 1, "timeout": 10}}
database = {"ENGINE": "django.db.backends.postgresql", "NAME": server.path[1:], "OPTIONS": options,
            "HOST": server.hostname, "PORT": server.port, "USER": server.username}
settings.configure(INSTALLED_APPS=["quorate.django"], DATABASES={"default": database})
django.setup()
from django.db import connection, transaction
from quorate import Scheduler
from quorate.outbox import Relay
from quorate.contrib.outbox.relay_connection import Connection
from quorate.contrib.outbox.database_drivers import database_at

def ask(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()

app = Scheduler(sys.argv[2], name="shop")
with Relay("default", app):
    for number in range(4):
        with transaction.atomic():
            app.submit_sync("send", number, outbox="default")
        while ask("SELECT 1 FROM quorate_outbox"):
            time.sleep(0.01)
        with database_at(sys.argv[1]).connect() as admin:
            ended = admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = "
                "'client backend' AND datname = current_database() AND pid <> pg_backend_pid() "
                "AND pid <> %s AND backend_start > %s",
                (ask("SELECT pg_backend_pid()")[0][0], sys.argv[3])
            ).fetchall()
        assert ended
        connection.close()
assert connection.pool.get_stats()["pool_available"] == 1
assert "pool" in connection.settings_dict["OPTIONS"]
connection.settings_dict["OPTIONS"]["assume_role"] = "pg_database_owner"
assert Connection(database_at("default")).ask("SELECT current_user") == [("pg_database_owner",)]
connection.close_pool()
"""


@pytest.mark.counts_work
@pytest.mark.parametrize("address", ["postgresql"], indirect=True)
async def test_a_relay_takes_no_connection_from_the_pool_of_django(any_shop: Any) -> None:
    for package, group in (("django", "hosts"), ("psycopg_pool", "databases")):
        if find_spec(package) is None:
            pytest.skip(f"the package {package} is not installed: pip install --group {group}")
    ((now,),) = any_shop.run("SELECT now()::text")
    argv = [any_shop.address, any_shop.app.client.transport.node, now]
    ended = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", DJANGO_PROJECT, *argv],
        env={name: value for name, value in os.environ.items() if "DJANGO" not in name},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    assert await any_shop.submitted() == [*range(4)]
