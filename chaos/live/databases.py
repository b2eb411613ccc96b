"""Private PostgreSQL and MariaDB servers on loopback, which tests can kill and restart.

Tests of features that use the user's database need them. Each server has a fresh folder and is
stopped by the process ids that were started here. Neither server runs as root, so under root it
runs as the system user of its package.
"""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Self

from chaos.live.processes import free_ports

START_S = 120.0  # many processes may share a slow machine
END_S = 60.0
LOG_CHARACTERS = 3_000


@dataclass(frozen=True)
class Database:
    """A database on a server, which needs no password."""

    scheme: str
    user: str
    port: int
    name: str
    host: str = "127.0.0.1"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.user}@{self.host}:{self.port}/{self.name}"


class DatabaseServer(ABC):
    """A server, used as a context manager. Commits survive `kill`. They are fsynced only with
    `is_synced`, as on a machine that may lose power."""

    program: ClassVar[str]
    folders: ClassVar[str]  # where packages keep programs that are not on the PATH
    driver: ClassVar[str]
    scheme: ClassVar[str]
    user: ClassVar[str]  # the database user
    account: ClassVar[str]  # the system user to run as if this process is root

    def __init__(self, is_synced: bool = False) -> None:
        if (reason := self.missing()) is not None:
            raise RuntimeError(reason)
        self._is_synced = is_synced
        self._account = self.account if os.geteuid() == 0 else None
        # The folder must not be inside one that only this process's user may enter.
        self.folder = Path(tempfile.mkdtemp(prefix=f"quorate-{self.scheme}-"))
        self.port = free_ports(1)[0]
        self._data = self.folder / "data"
        self._log = self.folder / "log"
        self._process: subprocess.Popen[bytes] | None = None
        self._databases = 0

    @classmethod
    def found(cls, program: str) -> Path | None:
        packaged = sorted(Path("/").glob(f"{cls.folders}/{program}"))
        on_path = shutil.which(program)
        return packaged[-1] if packaged else Path(on_path) if on_path else None

    @classmethod
    def missing(cls) -> str | None:
        """Returns the reason why this server cannot run here, or None if it can."""
        if cls.found(cls.program) is None:
            return f"the program {cls.program} is not installed"
        if find_spec(cls.driver) is None:
            return f"the package {cls.driver} is not installed"
        if os.geteuid() == 0 and cls.account not in {entry.pw_name for entry in pwd.getpwall()}:
            return f"it does not run as root, and there is no user {cls.account}"
        return None

    def __enter__(self) -> Self:
        try:
            if self._account is not None:
                shutil.chown(self.folder, self._account)
            with self._log.open("ab") as log:
                made = subprocess.run(
                    self._creation(), user=self._account, cwd=self.folder, timeout=START_S,
                    stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False,
                )  # fmt: skip
            if made.returncode != 0:
                raise RuntimeError(f"could not create a {self.scheme} server: {self._told()}")
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *reason: object) -> None:
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    @abstractmethod
    def _creation(self) -> list[str]:
        """Returns the command that initializes the data folder."""

    @abstractmethod
    def _command(self) -> list[str]:
        """Returns the command that runs the server."""

    @abstractmethod
    def connect(self, name: str = "") -> Any:
        """Connects in autocommit mode. Without a name, it uses the default database."""

    def start(self) -> None:
        """Starts the server and waits until it answers. After `kill`, the server may exit until the
        last old process is gone, so the start is retried."""
        deadline = time.monotonic() + START_S
        while True:
            if self._process is None or self._process.poll() is not None:
                with self._log.open("ab") as log:
                    self._process = subprocess.Popen(
                        self._command(), user=self._account, cwd=self.folder,
                        stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                    )  # fmt: skip
            try:
                self.connect().close()
                return
            except Exception as error:  # each driver has its own exceptions
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{self.scheme}: {error!r}: {self._told()}") from error
                time.sleep(0.05)

    def stop(self) -> None:
        """Shuts down cleanly, without waiting for clients."""
        self._end(signal.SIGINT if self.scheme == "postgresql" else signal.SIGTERM)

    def kill(self) -> None:
        """Sends SIGKILL to all processes of the server."""
        self._end(signal.SIGKILL)

    def restart(self) -> None:
        self.stop()
        self.start()

    def _end(self, number: signal.Signals) -> None:
        if self._process is None or self._process.poll() is not None:
            return
        pid = self._process.pid
        helpers = Path(f"/proc/{pid}/task/{pid}/children")
        pids = [int(text) for text in helpers.read_text().split()] if helpers.exists() else []
        self._process.send_signal(number)
        if number == signal.SIGKILL:
            for each in pids:
                with suppress(ProcessLookupError):
                    os.kill(each, number)
        self._process.wait(END_S)

    def new_database(self) -> Database:
        """Creates an empty database for one test."""
        self._databases += 1
        name = f"test_{self._databases}"
        link = self.connect()
        try:
            link.cursor().execute(f"CREATE DATABASE {name}")
        finally:
            link.close()
        return Database(self.scheme, self.user, self.port, name)

    def _told(self) -> str:
        return self._log.read_text(errors="replace")[-LOG_CHARACTERS:]


class PostgreSQL(DatabaseServer):
    program, folders, driver = "postgres", "usr/lib/postgresql/*/bin", "psycopg"
    scheme, user, account = "postgresql", "postgres", "postgres"

    def _creation(self) -> list[str]:
        argv = [str(self.found("initdb")), "-D", str(self._data), "--auth=trust"]
        return [*argv, f"--username={self.user}", "--encoding=UTF8", "--locale=C", "--no-sync"]

    def _command(self) -> list[str]:
        argv = [str(self.found(self.program)), "-D", str(self._data), "-p", str(self.port)]
        argv += ["-h", "127.0.0.1", "-k", "", "-c", f"fsync={'on' if self._is_synced else 'off'}"]
        return argv

    def connect(self, name: str = "") -> Any:
        import psycopg

        return psycopg.connect(
            host="127.0.0.1", port=self.port, user=self.user, dbname=name or "postgres",
            autocommit=True, connect_timeout=10,
        )  # fmt: skip


class PgBouncer(PostgreSQL):
    """A pooler in transaction mode in front of a PostgreSQL server, with all of its databases."""

    program, folders = "pgbouncer", "usr/sbin"
    POOL_SIZE = 3

    def __init__(self, server: DatabaseServer) -> None:
        super().__init__()
        self._settings = self.folder / "pgbouncer.ini"
        users = self.folder / "users"
        users.write_text(f'"{self.user}" ""\n')
        self._settings.write_text(
            f"[databases]\n* = host=127.0.0.1 port={server.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\n"
            f"unix_socket_dir =\nauth_type = trust\nauth_file = {users}\n"
            f"pool_mode = transaction\ndefault_pool_size = {self.POOL_SIZE}\n"
            "server_round_robin = 1\n"
        )
        for path in (users, self._settings):
            path.chmod(0o644)

    def _creation(self) -> list[str]:
        return [str(self.found(self.program)), "--version"]  # it stores nothing

    def _command(self) -> list[str]:
        return [str(self.found(self.program)), str(self._settings)]


class MariaDB(DatabaseServer):
    program, folders, driver = "mariadbd", "usr/sbin", "pymysql"
    scheme, user, account = "mysql", "root", "mysql"

    def _creation(self) -> list[str]:
        argv = [str(self.found("mariadb-install-db")), "--no-defaults", f"--datadir={self._data}"]
        return [*argv, "--auth-root-authentication-method=normal", "--skip-test-db"]

    def _command(self) -> list[str]:
        argv = [str(self.found(self.program)), "--no-defaults", f"--datadir={self._data}"]
        argv += ["--bind-address=127.0.0.1", f"--port={self.port}", "--skip-name-resolve"]
        argv += [f"--socket={self.folder}/socket", "--character-set-server=utf8mb4"]
        # With 2, each commit is written to the OS cache, so it survives a kill of the server.
        return [*argv, f"--innodb-flush-log-at-trx-commit={1 if self._is_synced else 2}"]

    def connect(self, name: str = "") -> Any:
        import pymysql  # type: ignore[import-untyped]

        return pymysql.connect(
            host="127.0.0.1", port=self.port, user=self.user, database=name or None,
            autocommit=True, connect_timeout=10,
        )  # fmt: skip


SERVERS: dict[str, type[DatabaseServer]] = {"postgresql": PostgreSQL, "mariadb": MariaDB}
