"""Opens the database of a relay from its address, with the driver that is installed."""

import json
import re
import ssl
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from math import ceil
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from ... import extend
from ...errors import QuorateError
from ...extend import mask_urls
from . import relay_connection as limits
from .table import MYSQL, POSTGRESQL, SQLITE, Dialect

KINDS = {
    "postgresql": POSTGRESQL,
    "postgres": POSTGRESQL,
    "mysql": MYSQL,
    "mariadb": MYSQL,
    "sqlite": SQLITE,
}
EXAMPLES = "postgresql://host/shop, mysql://host/shop or sqlite:///shop.db"


class Database(NamedTuple):
    """A database that a relay can connect to. `connect` returns an autocommit connection for the
    calling thread. `shown` is the address without its password. `role` is the PostgreSQL role that
    each transaction assumes, if any."""

    dialect: Dialect
    connect: Callable[[], Any]
    shown: str
    role: str = ""


def database_at(address: str, *, creates: bool = False, read_seconds: int = 0) -> Database:
    """Returns the database for a URL or a Django alias. With `creates`, a missing SQLite file is
    created. `read_seconds` replaces the relay's short read timeout for a MySQL URL. Raises
    ValueError for an invalid address, and QuorateError if no driver is installed."""
    scheme, separator, rest = address.partition("://")
    if not separator and extend.is_django_in_use():
        found: Database = import_module("quorate.contrib.django.backend").database_of(address)
        return found
    dialect = KINDS.get(scheme.partition("+")[0])  # SQLAlchemy appends +driver.
    if not separator or dialect is None:
        raise ValueError(f"{mask_urls(address)!r} is not a database address: write {EXAMPLES}")
    if dialect is SQLITE:
        return _sqlite(address, creates)
    connect = _postgresql(rest) if dialect is POSTGRESQL else _mysql(rest, read_seconds)
    return Database(dialect, connect, mask_urls(address))


def _sqlite(address: str, creates: bool) -> Database:
    """Parses a SQLite URL as SQLAlchemy does: three slashes before a relative path, four before an
    absolute one."""
    path = unquote(address.partition("://")[2].partition("?")[0])
    if not path.startswith("/") or path in ("/", "/:memory:"):
        raise ValueError(f"{address!r} names no file: write sqlite:///shop.db")
    uri = f"file:{quote(path[1:])}?mode={'rwc' if creates else 'rw'}"

    def connect() -> Any:
        import sqlite3

        try:
            return configure_sqlite(sqlite3.connect(uri, uri=True))
        except sqlite3.OperationalError as error:
            raise QuorateError(
                f"the SQLite database {path[1:]} cannot be opened: {error}"
            ) from error

    return Database(SQLITE, connect, address)


def configure_sqlite(connection: Any) -> Any:
    """Configures a SQLite connection for a relay."""
    connection.isolation_level = None
    # If a power cut undid a claim, its jobs would be submitted twice.
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA fullfsync = ON")  # Only macOS has this kind of sync.
    connection.execute("PRAGMA busy_timeout = 0")  # We retry in `execute_retrying_locks`.
    return connection


def configure_postgresql(connection: Any) -> Any:
    """Configures a PostgreSQL connection for a relay, by enabling autocommit.

    Nothing is set in the server's session, which a pooler may share with the application.
    """
    connection.autocommit = True
    return connection


def configure_mysql(connection: Any) -> Any:
    connection.autocommit(True)
    cursor = connection.cursor()
    cursor.execute("SET SESSION time_zone = '+00:00'")
    cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    return connection


def mysql_timeouts() -> dict[str, int]:
    """Returns the `connect` arguments that make both MySQL drivers time out on a silent server."""
    seconds = ceil(limits.SILENCE_SECONDS)
    return {"connect_timeout": CONNECT_SECONDS, "read_timeout": seconds, "write_timeout": seconds}


def _driver(extra: str, *names: str) -> str:
    found = next((name for name in names if find_spec(name) is not None), None)
    if found is None:
        raise QuorateError(
            f"this database needs {' or '.join(names)}: pip install 'quorate-scheduler[{extra}]'"
        )
    return found


def _postgresql(rest: str) -> Callable[[], Any]:
    driver = _driver("postgresql", "psycopg", "psycopg2")
    address = postgresql_url(rest)
    _check_postgresql(address, driver)

    def connect() -> Any:
        return configure_postgresql(import_module(driver).connect(address))

    return connect


def _check_postgresql(address: str, driver: str) -> None:
    """Raises ValueError for a malformed address, which a relay would otherwise retry forever."""
    try:
        if driver == "psycopg":
            import_module("psycopg.conninfo").conninfo_to_dict(address)
        else:
            import_module("psycopg2.extensions").parse_dsn(address)
    except import_module(driver).Error as error:
        # Other messages of libpq may quote the password.
        if unknown := re.search(r'invalid URI query parameter: "([\w.-]+)"', str(error)):
            raise ValueError(
                f"PostgreSQL drivers do not know the address parameter {unknown[1]!r}: correct or "
                "remove it"
            ) from None
        raise ValueError(
            "the PostgreSQL address is malformed: write postgresql://user:password@host/shop, and "
            "percent-encode special characters"
        ) from None


def _mysql(rest: str, read_seconds: int) -> Callable[[], Any]:
    driver = _driver("mysql", "pymysql", "MySQLdb")
    options, requires_tls = mysql_options(rest, driver)
    if read_seconds:
        options.setdefault("read_timeout", read_seconds)

    def connect() -> Any:
        connection = import_module(driver).connect(**{**mysql_timeouts(), **options})
        if requires_tls:  # older drivers go on without it when the server offers none
            cursor = connection.cursor()
            cursor.execute("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
            if not any(cipher for _, cipher in cursor.fetchall()):
                connection.close()
                raise QuorateError(
                    "the database address requires TLS, but the MySQL server does not offer it"
                )
        return configure_mysql(connection)

    return connect


# -- database urls ---------------------------------------------------------------------------------
# Translates database URLs, as hosting providers and other libraries write them, for our drivers.
#
# Parameters that tune another library's pool or cache are dropped, because a relay has neither.
# Parameters that concern TLS are translated and never dropped.

CONNECT_SECONDS = 5
TRUE, FALSE = ("true", "1", "yes", "on"), ("false", "0", "no", "off")
# Names are compared in lower case, without hyphens and underscores.
OF_OTHER_LIBRARIES = frozenset(
    {
        *("pgbouncer", "connectionlimit", "pool", "pooltimeout", "sockettimeout", "supa"),
        *("preparedstatementcachesize", "statementcachesize", "preparethreshold"),
        *("commandtimeout", "asyncfallback", "reconnect", "autoreconnect", "parsetime"),
        *("servertimezone", "useunicode", "characterencoding", "allowpublickeyretrieval"),
    }
)
MYSQL_MODES = {
    **dict.fromkeys(("disabled", "disable", *FALSE), "DISABLED"),
    **dict.fromkeys(("preferred", "prefer"), "PREFERRED"),
    **dict.fromkeys(("required", "require", "skipverify", "acceptinvalidcerts", *TRUE), "REQUIRED"),
    "verifyca": "VERIFY_CA",
    **dict.fromkeys(("verifyidentity", "verifyfull", "strict"), "VERIFY_IDENTITY"),
}
MYSQL_MODE_NAMES = ("sslmode", "ssl", "tls", "usessl", "requiressl", "sslaccept")
MYSQL_FILES = {
    **dict.fromkeys(("sslca", "sslrootcert"), "ca"),
    **{f"ssl{name}": name for name in ("capath", "cert", "key", "cipher")},
    "sslkeypassword": "password",
}
MYSQL_NUMBERS = (
    *("port", "connect_timeout", "read_timeout", "write_timeout"),
    *("client_flag", "max_allowed_packet"),
)
MYSQL_SWITCHES = ("autocommit", "local_infile", "binary_prefix", "compress")
MYSQL_TEXTS = (
    *("host", "user", "password", "passwd", "database", "db", "unix_socket", "charset"),
    *("collation", "sql_mode", "init_command", "read_default_file", "read_default_group"),
    *("bind_address", "program_name", "auth_plugin", "server_public_key"),
)
STRICTNESS = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")


def _normalize(name: str) -> str:
    return name.lower().replace("-", "").replace("_", "")


def postgresql_url(rest: str) -> str:
    """Returns a URL for libpq. `rest` is the address after `://`."""
    # libpq allows a question mark in the password.
    user_end = rest.partition("/")[0].find("@") + 1
    host_and_path, _, query = rest[user_end:].partition("?")
    explicit: dict[str, str] = {}
    implied = {"connect_timeout": str(CONNECT_SECONDS)}
    schema = "public"
    for part in filter(None, query.split("&")):
        name, _, value = part.partition("=")
        normalized, lower = _normalize(name), value.lower()
        if normalized == "ssl":
            mode = "require" if lower in TRUE else "disable" if lower in FALSE else lower
            implied["sslmode"] = mode
        elif normalized == "sslmode":
            explicit["sslmode"] = "require" if lower == "no-verify" else lower
        elif normalized == "timeout":
            implied["connect_timeout"] = value
        elif normalized in ("schema", "currentschema"):
            schema = value
        elif normalized == "applicationname":
            explicit["application_name"] = value
        elif normalized not in OF_OTHER_LIBRARIES:
            explicit[name] = value
    if schema != "public":
        explicit["options"] = explicit.get("options", "") + quote(" -csearch_path=") + schema
    query = "&".join(f"{name}={value}" for name, value in {**implied, **explicit}.items())
    return f"postgresql://{rest[:user_end]}{host_and_path}?{query}"


def mysql_options(rest: str, driver: str) -> tuple[dict[str, Any], bool]:
    """Returns the arguments of the driver's `connect`, and whether the address requires TLS. Raises
    ValueError."""
    parts = urlsplit(f"mysql://{rest}")
    options: dict[str, Any] = {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or ""),
        "database": unquote(parts.path.lstrip("/")),
        "charset": "utf8mb4",
    }
    option_names = {
        _normalize(name): name for name in (*MYSQL_NUMBERS, *MYSQL_SWITCHES, *MYSQL_TEXTS)
    }
    option_names["socket"] = "unix_socket"
    modes: list[str] = []
    files: dict[str, str] = {}
    for name, value in parse_qsl(parts.query):
        normalized = _normalize(name)
        if normalized in MYSQL_FILES:
            files[MYSQL_FILES[normalized]] = value
        elif normalized in MYSQL_MODE_NAMES:
            modes.append(_mysql_mode(name, value))
        elif normalized in ("sslverifyidentity", "sslcheckhostname"):
            modes += ["VERIFY_IDENTITY"] if _parse_bool(name, value) else []
        elif normalized in ("sslverifycert", "verifyservercertificate"):
            modes += ["VERIFY_CA"] if _parse_bool(name, value) else []
        elif normalized == "ssldisabled":
            modes += ["DISABLED"] if _parse_bool(name, value) else []
        elif option_names.get(normalized) in MYSQL_NUMBERS:
            if not value.isdecimal():
                raise ValueError(f"the parameter {name} in the MySQL address takes a whole number")
            options[option_names[normalized]] = int(value)
        elif option_names.get(normalized) in MYSQL_SWITCHES:
            options[option_names[normalized]] = _parse_bool(name, value)
        elif normalized in option_names:
            options[option_names[normalized]] = value
        elif normalized not in OF_OTHER_LIBRARIES:
            raise ValueError(
                f"MySQL drivers do not know the address parameter {name!r}: correct or remove it"
            )
    mode = max(modes, key=STRICTNESS.index, default="REQUIRED" if files else "PREFERRED")
    options.update(_mysql_tls(mode, files, driver))
    return options, mode not in ("DISABLED", "PREFERRED")


def _parse_bool(name: str, value: str) -> bool:
    if value.lower() not in (*TRUE, *FALSE):
        raise ValueError(f"the parameter {name} in the MySQL address takes true or false")
    return value.lower() in TRUE


def _mysql_mode(name: str, value: str) -> str:
    if value.startswith("{"):  # as for Node.js: ssl={"rejectUnauthorized":true}
        try:
            verifies = json.loads(value).get("rejectUnauthorized", True)
        except ValueError:
            verifies = True
        return "VERIFY_IDENTITY" if verifies else "REQUIRED"
    if _normalize(name) == "tls" and value.lower() in TRUE:  # Go's driver verifies with tls=true
        return "VERIFY_IDENTITY"
    if _normalize(value) not in MYSQL_MODES:
        raise ValueError(
            f"the parameter {name} in the MySQL address takes one of {', '.join(STRICTNESS)}"
        )
    return MYSQL_MODES[_normalize(value)]


def _mysql_tls(mode: str, files: dict[str, str], driver: str) -> dict[str, Any]:
    if mode == "PREFERRED":
        return {}
    if driver != "pymysql":
        return {"ssl_mode": mode, **({"ssl": files} if files else {})}
    if mode == "DISABLED":
        return {"ssl_disabled": True}
    try:
        context = ssl.create_default_context(cafile=files.get("ca"), capath=files.get("capath"))
        if "cert" in files:
            context.load_cert_chain(files["cert"], files.get("key"), files.get("password"))
        if "cipher" in files:
            context.set_ciphers(files["cipher"])
    except OSError as error:
        paths = ", ".join(value for name, value in files.items() if name != "password")
        raise ValueError(
            f"cannot use the TLS files that the MySQL address names ({paths}): {error}"
        ) from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's own certificates do not pass it
    context.check_hostname = mode == "VERIFY_IDENTITY"
    # As in MySQL's client, naming a certificate authority turns REQUIRED into VERIFY_CA.
    if mode == "REQUIRED" and not files.keys() & {"ca", "capath"}:
        context.verify_mode = ssl.CERT_NONE
    return {"ssl": context}
