"""Tests of the transactional outbox and its relay, with SQLite and a real node."""

import asyncio
import json
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from consensus_helpers import until
from hypothesis import given
from hypothesis import strategies as st

from quorate import Scheduler, ValidationError
from quorate.cli.command_line import run
from quorate.contrib.outbox.insert_in_transaction import as_ascii, undo_ascii_escapes
from quorate.outbox import NotSubmitted, OutboxMissing, Relay, table_sql
from quorate.testing import local_node

ODD = "é😀' \\ %s ? :x \0"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "shop.db"
    with sqlite3.connect(path) as database:
        database.executescript(table_sql("sqlite"))
    return path


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        def send(address: str, text: str = "") -> None: ...

        yield app
        await app.close()


async def emptied(database: sqlite3.Connection) -> None:
    asked = "SELECT count(*) FROM quorate_outbox"
    await until(lambda: database.execute(asked).fetchone() == (0,))


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_job_exists_exactly_if_its_transaction_has_committed(
    app: Scheduler, file: Path
) -> None:
    send = app.tasks["send"]
    with sqlite3.connect(file) as database:
        lost = send.submit_sync("lost", outbox=database)
        database.rollback()
        await send.submit("one", ODD, outbox=database, queue="mail", delay="1h")
        await send.submit_many([{"address": "two"}, {"address": "three"}], outbox=database)
        database.commit()
        async with Relay(f"sqlite:///{file}", app):
            await emptied(database)
        jobs = (await app.client.jobs.list()).items
    assert [(job.payload["address"], job.queue) for job in reversed(jobs)] == [
        ("one", "mail"), ("two", "default"), ("three", "default"),
    ]  # fmt: skip
    assert jobs[-1].payload["text"] == ODD and jobs[-1].status == "pending"
    with pytest.raises(NotSubmitted, match="no id until then"):
        lost.result()


def test_detectable_mistakes_raise_an_error_at_submission(file: Path, tmp_path: Path) -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    def send(address: str, outbox: int = 0) -> None: ...

    with sqlite3.connect(file) as database, sqlite3.connect(tmp_path / "other.db") as other:
        with pytest.raises(ValidationError, match="priority"):
            send.with_options(outbox=database, priority=77).submit_sync("a")  # type: ignore[typeddict-item]
        with pytest.raises(OutboxMissing, match="quorate outbox create"):
            send.with_options(outbox=other).submit_sync("a")
        for wrong in (app, "postgresql://ann:secret@host/shop"):
            with pytest.raises(TypeError, match="outbox takes a connection") as told:
                app.submit_sync("send", {"address": "a"}, outbox=wrong)
            assert "secret" not in str(told.value)
        assert database.execute("SELECT count(*) FROM quorate_outbox").fetchone() == (0,)
        send.with_options(outbox=database).submit_sync("a", outbox=7)
        ((job,),) = database.execute("SELECT job FROM quorate_outbox")
    assert '"outbox":7' in job


async def test_a_workflow_refuses_an_outbox_and_names_the_alternative(app: Scheduler) -> None:
    send = app.tasks["send"]
    flow = app.workflow("order")
    flow.add(send)
    for workflow in (flow, app.chain(send), app.group(send)):
        with pytest.raises(TypeError, match="a job that starts it"):
            await workflow.submit(outbox="default")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="a job that starts it"):
            workflow.submit_sync(outbox="default")  # type: ignore[arg-type]


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_every_text_survives_any_database(text: str) -> None:
    given = json.dumps({"a": text}, ensure_ascii=False)
    written = as_ascii(given.encode())
    assert written.isascii() and json.loads(written) == {"a": text}
    assert json.loads(undo_ascii_escapes(written)) == {"a": text}
    assert len(undo_ascii_escapes(written).encode()) <= len(
        given.encode()
    )  # or it might be refused


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_relay_in_a_thread_and_the_table_by_the_command_line(
    app: Scheduler, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"sqlite:///{tmp_path / 'new.db'}"
    told = [run(["outbox", "create", address]), run(["outbox", "create", address])]
    made = [json.loads(line)["is_new"] for line in capsys.readouterr().out.splitlines()]
    assert (told, made) == ([0, 0], [True, False])
    for dialect in ("postgresql", "mysql", "sqlite"):
        assert run(["outbox", "sql", dialect]) == 0
        assert capsys.readouterr().out == table_sql(dialect)

    def serve() -> None:
        with sqlite3.connect(tmp_path / "new.db") as database, Relay(address, app):
            app.submit_sync("send", {"address": "a"}, outbox=database)
            database.commit()
            while database.execute("SELECT 1 FROM quorate_outbox").fetchall():
                pass

    await asyncio.to_thread(serve)
    assert len((await app.client.jobs.list()).items) == 1


def test_an_invalid_database_url_is_refused_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    for address in ("shop.db", "oracle://host/shop", "sqlite://", "sqlite:///:memory:"):
        with pytest.raises(ValueError, match=r"write .*shop"):
            Relay(address)
        assert run(["outbox", "list", address]) == 2
        assert "sqlite:///shop.db" in capsys.readouterr().err


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("end", ["", "relay.stop(); relay.stop()"])
async def test_a_program_with_a_relay_in_a_thread_exits_cleanly(
    app: Scheduler, file: Path, end: str
) -> None:
    """The last job is still submitted, and its row is deleted."""
    program = f"""
import sqlite3
from quorate import Scheduler
from quorate.outbox import Relay

app = Scheduler({app.nodes!r}, name="shop")
relay = Relay("sqlite:///{file}", app).start()
with sqlite3.connect("{file}") as database:
    app.submit_sync("send", {{"address": "a"}}, outbox=database)
    database.commit()
    while database.execute("SELECT 1 FROM quorate_outbox WHERE batch = ''").fetchall():
        pass
{end}
"""
    ended = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    with sqlite3.connect(file) as database:
        assert database.execute("SELECT count(*) FROM quorate_outbox").fetchone() == (0,)
    assert len((await app.client.jobs.list()).items) == 1


def test_a_model_of_sqlalchemy_makes_the_same_table(file: Path, tmp_path: Path) -> None:
    """The model must match the table, so that Alembic keeps the table."""
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from quorate.outbox import outbox_table

    metadata = sqlalchemy.MetaData()
    assert outbox_table(metadata) is outbox_table(metadata)  # as when a module is loaded again
    metadata.create_all(sqlalchemy.create_engine(f"sqlite:///{tmp_path / 'model.db'}"))
    shapes = []
    for path in (file, tmp_path / "model.db"):
        with sqlite3.connect(path) as database:
            database.execute("INSERT INTO quorate_outbox (job, size) VALUES ('{}', 2)")
            shapes.append(
                [
                    [
                        (name, kind.lower(), default)
                        for _, name, kind, _, default, _ in database.execute(
                            "PRAGMA table_info(quorate_outbox)"
                        )
                    ],
                    database.execute("PRAGMA index_info(quorate_outbox_batch)").fetchall(),
                ]
            )
    assert shapes[0] == shapes[1]


def test_the_list_shows_invalid_rows_and_the_total_if_it_is_truncated(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    with sqlite3.connect(file) as database:
        app.submit_sync("send", outbox=database)
        database.execute("INSERT INTO quorate_outbox (job, size) VALUES ('[]', 2), ('{', 1)")
    for limit, told in ((2, "3 jobs wait"), (4, "")):
        assert run(["outbox", "list", f"sqlite:///{file}", "--limit", str(limit)]) == 0
        shown = capsys.readouterr()
        assert len(shown.out.splitlines()) == min(limit, 3)
        assert told in shown.err and bool(told) == bool(shown.err)
