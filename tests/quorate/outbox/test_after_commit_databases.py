"""With several databases, a caught error discards a job only if it has undone a write."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from chaos.live.processes import ROOT
from quorate.contrib.outbox.read_only_transactions import is_read

# Each program runs in a new process, where the failed statement precedes the first `after_commit`.
SQLALCHEMY = """
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

url = make_url(sys.argv[1]).set(drivername="postgresql+psycopg")
primary = create_engine(url)
replica = create_engine(url)
with replica.begin() as connection:
    connection.execute(text(CREATE))

def order(number, statement):
    with Session(primary) as session:
        with suppress(DBAPIError):
            for each in (statement, *TIME_OUT):
                session.execute(text(each), bind_arguments={"bind": replica})
        session.execute(text(WRITE))
        confirm.after_commit(session).submit_sync(number)
        session.commit()
"""
DJANGO = """
from urllib.parse import urlsplit
from django.conf import settings
from django.db import DatabaseError, connections, transaction

url = urlsplit(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:]}
database |= {"USER": url.username, "HOST": url.hostname, "PORT": url.port}
settings.configure(DATABASES={"default": database, "replica": dict(database)})
connections[sys.argv[3]].cursor().execute(CREATE)

def order(number, statement):
    with transaction.atomic(), transaction.atomic("replica"):
        with suppress(DatabaseError):
            for each in (statement, *TIME_OUT):
                connections["replica"].cursor().execute(each)
        connections["default"].cursor().execute(WRITE)
        confirm.after_commit().submit_sync(number)
    connections["replica"].cursor().execute(WRITE)  # This write is outside of any transaction.
"""
PROGRAM = """
import sys
from contextlib import suppress
from quorate import Scheduler
from quorate.testing import submitted

CREATE = "CREATE TABLE orders (id int)"
READ = "SELECT id FROM orders"
WRITE = "INSERT INTO orders VALUES (1)"
TIME_OUT = ("SET LOCAL statement_timeout = 1", "SELECT pg_sleep(60)")
{framework}
app = Scheduler("http://127.0.0.1:1", name="shop")

@app.task()
def confirm(order: int) -> None: ...

with submitted(app) as jobs:
    for number, kind in enumerate(sys.argv[2].split()):
        order(number, READ if kind == "read" else WRITE)
    print([job.payload for job in jobs])
"""


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "connected"), [("sqlalchemy", ""), ("django", "default"), ("django", "replica")]
)
@pytest.mark.parametrize(
    ("kinds", "expected"),
    [("read write read", [0, 2]), pytest.param("write read", [1], marks=pytest.mark.extended)],
)
def test_a_timeout_on_the_second_database(
    postgresql: Any, framework: str, connected: str, kinds: str, expected: list[int]
) -> None:
    pytest.importorskip(framework)
    program = PROGRAM.format(framework=DJANGO if framework == "django" else SQLALCHEMY)
    command = [sys.executable, "-c", program, postgresql.url, kinds, connected]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stdout.strip() == str(expected), done.stderr
    assert done.stderr.count("the database rolled the transaction back") == 1


# The main database gets `statement`, which may be a write that looks like a read, and then fails.
FAILING_MAIN_DATABASE = {
    "sqlalchemy": """
class Routing(Session):
    def get_bind(self, bind=None, **_):
        return bind or primary

def order(number, statement):
    with Routing() as session:
        confirm_later = confirm.after_commit(session)
        session.execute(text("SELECT lo_create(0)" if statement == WRITE else READ))
        confirm_later.submit_sync(number)
        other = READ if statement == WRITE else WRITE
        session.execute(text(other), bind_arguments={"bind": replica})
        with suppress(DBAPIError):
            session.execute(text("SELECT 1 / 0"))
        session.commit()
""",
    "django": """
def order(number, statement):
    with transaction.atomic(), transaction.atomic("replica"):
        main = connections["default"].cursor()
        main.execute("SELECT lo_create(0)" if statement == WRITE else READ)
        confirm.after_commit().submit_sync(number)
        connections["replica"].cursor().execute(READ if statement == WRITE else WRITE)
        with suppress(DatabaseError):
            main.execute("SELECT 1 / 0")
""",
}


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize("framework", FAILING_MAIN_DATABASE)
def test_an_error_on_the_main_database_counts_unless_another_has_written(
    postgresql: Any, framework: str
) -> None:
    pytest.importorskip(framework)
    setup = DJANGO if framework == "django" else SQLALCHEMY
    program = PROGRAM.format(framework=setup + FAILING_MAIN_DATABASE[framework])
    command = [sys.executable, "-c", program, postgresql.url, "write read", "default"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stdout.strip() == "[1]", done.stderr


@pytest.mark.parametrize(
    "statement",
    [
        "select last_update FROM orders",
        "/* update page */ -- list\n (SELECT 1) UNION (SELECT 2)",
        "WITH old AS (SELECT \"delete\" FROM log WHERE kind = 'insert') SELECT * FROM old",
        "SELECT id FROM orders FOR UPDATE NOWAIT",
        "SET LOCAL statement_timeout = 1",
        "ROLLBACK TO SAVEPOINT one",
    ],
)
def test_a_read_is_recognized(statement: str) -> None:
    assert is_read(statement)


@pytest.mark.parametrize(
    "statement",
    [
        "/* select */ UPDATE orders SET id = 1",
        "WITH gone AS (DELETE FROM orders RETURNING id) SELECT * FROM gone",
        "SELECT * INTO copies FROM orders",
        "SELECT '--'; TRUNCATE orders",
        "CALL archive()",
        object(),
    ],
)
def test_any_other_statement_counts_as_a_write(statement: object) -> None:
    assert not is_read(statement)
