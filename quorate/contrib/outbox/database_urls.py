"""Translates database URLs, as hosting providers and other libraries write them, for our drivers.

Parameters that tune another library's pool or cache are dropped, because a relay has neither.
Parameters that concern TLS are translated and never dropped.
"""

from __future__ import annotations

import json
import ssl
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlsplit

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


def _plain(name: str) -> str:
    return name.lower().replace("-", "").replace("_", "")


def postgresql_url(rest: str) -> str:
    """Returns a URL for libpq. `rest` is the address after `://`."""
    # libpq allows a question mark in the password.
    user_end = rest.partition("/")[0].find("@") + 1
    place, _, query = rest[user_end:].partition("?")
    given: dict[str, str] = {}
    implied = {"connect_timeout": str(CONNECT_SECONDS)}
    schema = "public"
    for part in filter(None, query.split("&")):
        name, _, value = part.partition("=")
        plain, lower = _plain(name), value.lower()
        if plain == "ssl":
            mode = "require" if lower in TRUE else "disable" if lower in FALSE else lower
            implied["sslmode"] = mode
        elif plain == "sslmode":
            given["sslmode"] = "require" if lower == "no-verify" else lower
        elif plain == "timeout":
            implied["connect_timeout"] = value
        elif plain in ("schema", "currentschema"):
            schema = value
        elif plain == "applicationname":
            given["application_name"] = value
        elif plain not in OF_OTHER_LIBRARIES:
            given[name] = value
    if schema != "public":
        given["options"] = given.get("options", "") + quote(" -csearch_path=") + schema
    query = "&".join(f"{name}={value}" for name, value in {**implied, **given}.items())
    return f"postgresql://{rest[:user_end]}{place}?{query}"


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
    known = {_plain(name): name for name in (*MYSQL_NUMBERS, *MYSQL_SWITCHES, *MYSQL_TEXTS)}
    known["socket"] = "unix_socket"
    modes: list[str] = []
    files: dict[str, str] = {}
    for name, value in parse_qsl(parts.query):
        plain = _plain(name)
        if plain in MYSQL_FILES:
            files[MYSQL_FILES[plain]] = value
        elif plain in MYSQL_MODE_NAMES:
            modes.append(_mysql_mode(name, value))
        elif plain in ("sslverifyidentity", "sslcheckhostname"):
            modes += ["VERIFY_IDENTITY"] if _switch(name, value) else []
        elif plain in ("sslverifycert", "verifyservercertificate"):
            modes += ["VERIFY_CA"] if _switch(name, value) else []
        elif plain == "ssldisabled":
            modes += ["DISABLED"] if _switch(name, value) else []
        elif known.get(plain) in MYSQL_NUMBERS:
            if not value.isdecimal():
                raise ValueError(f"the parameter {name} in the MySQL address takes a whole number")
            options[known[plain]] = int(value)
        elif known.get(plain) in MYSQL_SWITCHES:
            options[known[plain]] = _switch(name, value)
        elif plain in known:
            options[known[plain]] = value
        elif plain not in OF_OTHER_LIBRARIES:
            raise ValueError(
                f"MySQL drivers do not know the address parameter {name!r}: correct or remove it"
            )
    mode = max(modes, key=STRICTNESS.index, default="REQUIRED" if files else "PREFERRED")
    options.update(_mysql_tls(mode, files, driver))
    return options, mode not in ("DISABLED", "PREFERRED")


def _switch(name: str, value: str) -> bool:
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
    if _plain(name) == "tls" and value.lower() in TRUE:  # Go's driver verifies with tls=true
        return "VERIFY_IDENTITY"
    if _plain(value) not in MYSQL_MODES:
        raise ValueError(
            f"the parameter {name} in the MySQL address takes one of {', '.join(STRICTNESS)}"
        )
    return MYSQL_MODES[_plain(value)]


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
        named = ", ".join(value for name, value in files.items() if name != "password")
        raise ValueError(
            f"cannot use the TLS files that the MySQL address names ({named}): {error}"
        ) from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's own certificates do not pass it
    context.check_hostname = mode == "VERIFY_IDENTITY"
    # As in MySQL's client, naming a certificate authority turns REQUIRED into VERIFY_CA.
    if mode == "REQUIRED" and not files.keys() & {"ca", "capath"}:
        context.verify_mode = ssl.CERT_NONE
    return {"ssl": context}
