"""Creates, queries and injects faults into the user's database, of any supported kind."""

import asyncio
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

from chaos.live.databases import SERVERS, DatabaseServer

TABLES = (
    "CREATE TABLE orders (number BIGINT PRIMARY KEY)",
    "CREATE TABLE parts (order_number BIGINT, number INTEGER, written_ms BIGINT, "
    "PRIMARY KEY (order_number, number))",
)
KINDS = ("sqlite", *SERVERS)
OUTBOX = "quorate_outbox"
# SQL for the timestamp in column {0}, minus {1} seconds.
EARLIER = {
    "sqlite": "strftime('%Y-%m-%d %H:%M:%f', {0}, '-{1} seconds')",
    "postgresql": "{0} - interval '{1} seconds'",
    "mysql": "{0} - INTERVAL {1} SECOND",
}
OUTAGE_S = 3.0  # the longest outage of a server


class Store(ABC):
    url: str

    @abstractmethod
    def connect(self) -> Any:
        """Opens an autocommit connection with the blocking driver."""

    @abstractmethod
    async def strike(self, rng: Random) -> str:
        """Injects a database fault, waits until it is over, and returns its name."""

    def grow_older(self, seconds: int) -> None:
        """Moves the write and claim timestamps of all outbox rows into the past."""
        earlier = EARLIER[self.url.partition(":")[0]]
        columns = ("written_at", "claimed_at")
        changes = ", ".join(f"{name} = {earlier.format(name, seconds)}" for name in columns)
        self.ask(f"UPDATE {OUTBOX} SET {changes}")

    def ask(self, statement: str) -> list[tuple[Any, ...]]:
        with closing(self.connect()) as link:
            cursor = link.cursor()
            cursor.execute(statement)
            return [*cursor.fetchall()] if cursor.description else []


class SqliteStore(Store):
    def __init__(self, path: Path) -> None:
        self._path = path
        self.url = f"sqlite:///{path}"
        self.ask("PRAGMA journal_mode = wal")

    def connect(self) -> Any:
        return sqlite3.connect(self._path, timeout=60, isolation_level=None)

    async def strike(self, rng: Random) -> str:
        """Holds the write lock for a while, because SQLite has no server to kill."""

        def hold() -> Any:
            link = sqlite3.connect(
                self._path, timeout=60, isolation_level=None, check_same_thread=False
            )
            link.execute("BEGIN IMMEDIATE")
            return link

        link = await asyncio.to_thread(hold)
        try:
            await asyncio.sleep(rng.uniform(0, 2 * OUTAGE_S))
        finally:
            link.close()
        return "database locked"


class ServerStore(Store):
    def __init__(self, server: DatabaseServer) -> None:
        self._server = server
        self._name = server.new_database()
        self.url = self._name.url

    def connect(self) -> Any:
        return self._server.connect(self._name.name)

    async def strike(self, rng: Random) -> str:
        await asyncio.to_thread(self._server.kill)
        await asyncio.sleep(rng.uniform(0, OUTAGE_S))
        await asyncio.to_thread(self._server.start)
        return "database killed"


@contextmanager
def store(kind: str, folder: Path) -> Iterator[Store]:
    """Yields a new database that contains the application's tables."""
    if kind == "sqlite":
        made: Store = SqliteStore(folder / "shop.sqlite")
        yield _filled(made)
        return
    with SERVERS[kind]() as server:
        yield _filled(ServerStore(server))


def _filled(made: Store) -> Store:
    for statement in TABLES:
        made.ask(statement)
    return made
