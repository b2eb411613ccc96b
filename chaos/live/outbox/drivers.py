"""Adapters for the database drivers that an application may use. Each opens a connection, runs
statements in a transaction, and provides the value for `outbox=`.

All adapters have the same async interface. Those of blocking drivers never suspend, so the
application runs them without an event loop, as a real blocking program would.
"""

from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import urlsplit


class Way:
    """A blocking PEP 249 driver, whose transactions begin implicitly."""

    is_async = False

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self.target: Any = None  # for `outbox=`

    async def open(self) -> None:
        self.target = self._connect()

    async def begin(self) -> None:
        pass

    async def execute(self, statement: str) -> None:
        cursor = self.target.cursor()
        cursor.execute(statement)
        cursor.close()

    async def savepoint(self) -> None:
        await self.execute("SAVEPOINT part")

    async def release(self) -> None:
        await self.execute("RELEASE SAVEPOINT part")

    async def undo(self) -> None:
        await self.execute("ROLLBACK TO SAVEPOINT part")

    async def commit(self) -> None:
        self.target.commit()

    async def roll_back(self) -> None:
        self.target.rollback()

    async def close(self) -> None:
        self.target.close()


class AsyncWay(Way):
    is_async = True

    def __init__(self, connect: Callable[[], Awaitable[Any]], *, awaits_close: bool = True) -> None:
        super().__init__(connect)
        self._awaits_close = awaits_close

    async def open(self) -> None:
        self.target = await self._connect()

    async def execute(self, statement: str) -> None:
        cursor = self.target.cursor()
        cursor = await cursor if isinstance(cursor, Awaitable) else cursor
        await cursor.execute(statement)
        await cursor.close()

    async def commit(self) -> None:
        await self.target.commit()

    async def roll_back(self) -> None:
        await self.target.rollback()

    async def close(self) -> None:
        closing = self.target.close()
        if self._awaits_close:
            await closing


class AsyncpgWay(AsyncWay):
    async def begin(self) -> None:
        self._transaction = self.target.transaction()
        await self._transaction.start()

    async def execute(self, statement: str) -> None:
        await self.target.execute(statement)

    async def commit(self) -> None:
        await self._transaction.commit()

    async def roll_back(self) -> None:
        await self._transaction.rollback()


class SqlalchemyWay(Way):
    """A SQLAlchemy `Connection` or `Session`, whichever `connect` opens."""

    async def execute(self, statement: str) -> None:
        from sqlalchemy import text

        self.target.execute(text(statement))

    async def savepoint(self) -> None:
        self._nested = self.target.begin_nested()

    async def release(self) -> None:
        self._nested.commit()

    async def undo(self) -> None:
        self._nested.rollback()


class AsyncSqlalchemyWay(AsyncWay):
    async def execute(self, statement: str) -> None:
        from sqlalchemy import text

        await self.target.execute(text(statement))

    async def savepoint(self) -> None:
        self._nested = await self.target.begin_nested()

    async def release(self) -> None:
        await self._nested.commit()

    async def undo(self) -> None:
        await self._nested.rollback()


def _sqlalchemy(url: str, async_url: str) -> dict[str, Way]:
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
    from sqlalchemy.orm import Session
    from sqlalchemy.pool import NullPool

    engine = create_engine(url, poolclass=NullPool)
    async_engine = create_async_engine(async_url, poolclass=NullPool)

    async def connect() -> Any:
        return await async_engine.connect()

    async def session() -> Any:
        return AsyncSession(async_engine)

    return {
        "SQLAlchemy Connection": SqlalchemyWay(engine.connect),
        "SQLAlchemy Session": SqlalchemyWay(lambda: Session(engine)),
        "SQLAlchemy AsyncConnection": AsyncSqlalchemyWay(connect),
        "SQLAlchemy AsyncSession": AsyncSqlalchemyWay(session),
    }


def ways_to(url: str) -> dict[str, Way]:
    """Returns unopened adapters for all drivers of this kind of database."""
    kind, _, rest = url.partition("://")
    if kind == "sqlite":
        return _sqlite(rest.removeprefix("/"))
    return _postgresql(url, rest) if kind == "postgresql" else _mariadb(url, rest)


def _sqlite(path: str) -> dict[str, Way]:
    import sqlite3

    import aiosqlite

    async def connect() -> Any:
        return await aiosqlite.connect(path, timeout=30)

    return {
        "sqlite3": Way(lambda: sqlite3.connect(path, timeout=30)),
        "aiosqlite": AsyncWay(connect),
        **_sqlalchemy(f"sqlite:///{path}?timeout=30", f"sqlite+aiosqlite:///{path}?timeout=30"),
    }


def _postgresql(url: str, rest: str) -> dict[str, Way]:
    import asyncpg  # type: ignore[import-untyped]
    import psycopg

    return {
        "psycopg": Way(lambda: psycopg.connect(url)),
        "psycopg async": AsyncWay(lambda: psycopg.AsyncConnection.connect(url)),
        "asyncpg": AsyncpgWay(lambda: asyncpg.connect(url)),
        **_sqlalchemy(f"postgresql+psycopg://{rest}", f"postgresql+asyncpg://{rest}"),
    }


def _mariadb(url: str, rest: str) -> dict[str, Way]:
    import aiomysql  # type: ignore[import-untyped]
    import pymysql

    parts = urlsplit(url)
    where = {"host": parts.hostname, "port": parts.port, "user": parts.username}
    name = parts.path[1:]

    async def connect() -> Any:
        return await aiomysql.connect(**where, db=name)

    return {
        "PyMySQL": Way(lambda: pymysql.connect(**where, database=name)),
        "aiomysql": AsyncWay(connect, awaits_close=False),
        **_sqlalchemy(f"mysql+pymysql://{rest}", f"mysql+aiomysql://{rest}"),
    }
