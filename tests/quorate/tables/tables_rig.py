"""Databases for the tests of table loads, accessed through their own drivers."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest


class Shop:
    def __init__(self, folder: Path) -> None:
        self.source = f"sqlite:///{folder}/shop.db#orders"
        self.target = f"sqlite:///{folder}/copy.db#orders"
        self.database = sqlite3.connect(folder / "shop.db")
        self.copy = sqlite3.connect(folder / "copy.db")
        self.database.execute(
            "CREATE TABLE orders (id INTEGER PRIMARY KEY, amount DECIMAL(10, 2), at TIMESTAMP)"
        )

    def add(self, *rows: tuple[Any, ...]) -> None:
        self.database.executemany("REPLACE INTO orders VALUES (?, ?, ?)", rows)
        self.database.commit()

    def sell(self, ids: range) -> None:
        self.add(*((number, number / 4, f"2026-01-01 10:{number % 60:02}:00") for number in ids))

    def loaded(self, columns: str = "id", table: str = "orders") -> list[Any]:
        found = self.copy.execute(f"SELECT {columns} FROM {table} ORDER BY 1").fetchall()
        return [row[0] for row in found] if "," not in columns else found

    def close(self) -> None:
        self.database.close()
        self.copy.close()


class Postgres:
    def __init__(self, url: str) -> None:
        import psycopg

        self.url = url
        self.connection = psycopg.connect(url, autocommit=True, prepare_threshold=None)

    def table(self, name: str) -> str:
        return f"{self.url}#{name}"

    def run(self, statement: str) -> list[Any]:
        cursor = self.connection.execute(statement)
        return cursor.fetchall() if cursor.description else []

    def close(self) -> None:
        self.connection.close()


def duck(path: Path | str, statement: str) -> list[Any]:
    """Run statements in a DuckDB file, and return the rows of the last one."""
    with closing(pytest.importorskip("duckdb").connect(str(path))) as connection:
        return list(connection.execute(statement).fetchall())


def warnings_in(caplog: pytest.LogCaptureFixture) -> str:
    """Return the warnings that were logged since the previous call."""
    found = "\n".join(each.getMessage() for each in caplog.records if each.levelname == "WARNING")
    caplog.clear()
    return found
