"""With several databases, a job follows the database that its caller names."""

import json
import subprocess
import sys
from typing import Any

import pytest

from chaos.live.processes import ROOT

pytestmark = pytest.mark.usefixtures("forked")

SQLALCHEMY = """
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, make_url, text
from sqlalchemy.exc import DBAPIError as DatabaseError
from sqlalchemy.orm import Session

url = make_url(sys.argv[1]).set(drivername="postgresql+psycopg")
engines = {"default": create_engine(url), "orders": create_engine(url)}
table = Table("orders", MetaData(), Column("id", Integer))

@contextmanager
def transactions():
    with Session(engines["default"], binds={table: engines["orders"]}) as session:
        def run(name, statement):
            return session.execute(text(statement), bind_arguments={"bind": engines[name]})

        yield run, lambda is_named: confirm.after_commit(session, using=table if is_named else None)
        session.commit()
"""
DJANGO = """
from urllib.parse import urlsplit
from django.conf import settings
from django.db import DatabaseError, connections, transaction

url = urlsplit(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:]}
database |= {"USER": url.username, "HOST": url.hostname, "PORT": url.port}
settings.configure(DATABASES={"default": database, "orders": dict(database)})

def run(name, statement):
    cursor = connections[name].cursor()
    cursor.execute(statement)
    return cursor

@contextmanager
def transactions():
    with transaction.atomic(), transaction.atomic("orders"):
        yield run, lambda is_named: confirm.after_commit("orders" if is_named else None)
"""
PROGRAM = """
import json, sys
from contextlib import contextmanager, suppress
from quorate import Scheduler
from quorate.errors import QuorateError
from quorate.testing import submitted

{framework}
app = Scheduler("http://127.0.0.1:1", name="shop")

@app.task()
def confirm(order: int) -> None: ...

with transactions() as (run, _):
    run("orders", "CREATE TABLE orders (id int)")
    run("orders", "CREATE FUNCTION place_order(int) RETURNS void LANGUAGE sql "
        "AS 'INSERT INTO orders VALUES ($1)'")

refused = []
with submitted(app) as jobs:
    for number, (is_named, failing) in enumerate(json.loads(sys.argv[2])):
        try:
            with transactions() as (run, later):
                run("default", "SELECT 1")
                run("orders", f"SELECT place_order({{number}})")
                later(is_named).submit_sync(number)
                if failing:
                    with suppress(DatabaseError):
                        run(failing, "SELECT 1 / 0")
        except QuorateError:
            refused.append(number)
    with transactions() as (run, _):
        rows = [row[0] for row in run("orders", "SELECT id FROM orders ORDER BY id").fetchall()]
    print(json.dumps({{"jobs": [job.payload for job in jobs], "rows": rows, "refused": refused}}))
"""


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("framework", ["sqlalchemy", "django"])
def test_a_job_exists_exactly_if_its_order_does(postgresql: Any, framework: str) -> None:
    """A SELECT writes the order, and an error on one of the databases is caught afterwards."""
    pytest.importorskip(framework)
    requests = [(False, "orders"), (True, "orders"), (True, "default"), (True, None), (False, None)]
    program = PROGRAM.format(framework=DJANGO if framework == "django" else SQLALCHEMY)
    command = [sys.executable, "-c", program, postgresql.url, json.dumps(requests)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"jobs": [2, 3], "rows": [2, 3], "refused": [0, 4]}
    assert done.stderr.count("the database rolled the transaction back") == 1
