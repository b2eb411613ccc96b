"""Database URLs work as providers and other libraries write them."""

import ssl
from contextlib import closing
from typing import Any

import pytest

from quorate.contrib.outbox.database_drivers import database_at, mysql_options, postgresql_url
from quorate.contrib.outbox.relay_connection import Connection
from quorate.errors import QuorateError


def ask(address: str, statement: str = "SELECT 1") -> Any:
    with closing(Connection(database_at(address))) as link:
        return link.ask(statement)[0][0]


@pytest.mark.real
def test_addresses_of_postgresql(postgresql: Any) -> None:
    url = postgresql.url.replace("://", "+asyncpg://")
    for query in (
        "ssl=prefer",
        "ssl=false&prepared_statement_cache_size=0&timeout=7",
        "pgbouncer=true&connection_limit=1&schema=public",
        "sslmode=disable&connect_timeout=10&supa=base-pooler.x",
    ):
        assert ask(f"{url}?{query}") == 1
    assert ask(f"{url}?schema=shop&options=-cgeqo%3Doff", "SHOW search_path") == "shop"
    for query in ("ssl=true", "ssl=require", "sslmode=no-verify"):  # this server has no TLS
        with pytest.raises(QuorateError, match="SSL was required"):
            ask(f"{url}?{query}")


def test_the_address_decides_the_connect_timeout() -> None:
    assert postgresql_url("a:p?w@h/d") == "postgresql://a:p?w@h/d?connect_timeout=5"
    assert postgresql_url("h/d?connect_timeout=9") == "postgresql://h/d?connect_timeout=9"


@pytest.mark.real
def test_addresses_of_mysql(mariadb: Any) -> None:
    for query in (
        "connect_timeout=10&read_timeout=20&charset=utf8mb4",
        "ssl-mode=DISABLED",
        "sslMode=PREFERRED&serverTimezone=UTC",
        "useSSL=false&reconnect=true&local_infile=0",
    ):
        assert ask(f"{mariadb.url}?{query}") == 1


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("ssl-mode=REQUIRED", "REQUIRED"),
        ("ssl=true", "REQUIRED"),
        ("ssl_mode=verify_ca", "VERIFY_CA"),
        ("ssl_verify_cert=true&ssl_verify_identity=false", "VERIFY_CA"),
        ("sslaccept=strict", "VERIFY_IDENTITY"),
        ('ssl={"rejectUnauthorized":true}', "VERIFY_IDENTITY"),
    ],
)
def test_tls_is_as_strict_as_the_address_says(query: str, mode: str) -> None:
    assert mysql_options(f"h/d?{query}", "MySQLdb")[0]["ssl_mode"] == mode
    options, requires_tls = mysql_options(f"h/d?{query}", "pymysql")
    assert requires_tls and options["ssl"].check_hostname == (mode == "VERIFY_IDENTITY")
    assert (options["ssl"].verify_mode == ssl.CERT_NONE) == (mode == "REQUIRED")


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("mysql://a:secret@127.0.0.1/d?ssl-mode=sure", "takes one of DISABLED"),
        ("mysql://a:secret@127.0.0.1/d?connect_timeout=soon", "takes a whole number"),
        ("mysql://a:secret@127.0.0.1/d?ssl-ca=missing.pem", "missing.pem"),
        ("mysql://a:secret@127.0.0.1/d?colour=red", "'colour'"),
        ("postgresql://a:secret@127.0.0.1/d?colour=red", "'colour'"),
        ("postgresql://a:secret%zz@127.0.0.1/d", "percent-encode"),
    ],
)
def test_a_bad_address_is_refused_at_once_without_its_password(address: str, message: str) -> None:
    pytest.importorskip("pymysql" if address.startswith("mysql") else "psycopg")
    with pytest.raises(ValueError, match=message) as raised:
        database_at(address)
    assert "secret" not in str(raised.value)
