"""The wiper leaves no byte of a deleted row, and changes no other row. SQLite is the judge."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from cluster.history import HistoryError, unused_bytes
from cluster.history.retention.file_space import FileSpace
from cluster.history.schema import transaction
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.unused_bytes import UnusedBytesWiper

GONE = b"<erased>"
SIZES = (2, 10, 40, 130, 505, 520, 1_500)  # in units of 8 bytes, around the limits of a cell


class File:
    """A history file with an indexed table, and a model of that table."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.store = HistoryDatabase(path)
        self.space = FileSpace(path, self.store, lambda: 1 << 40)
        self.rows: dict[int, bytes] = {}
        self.store.db.executescript(
            "PRAGMA secure_delete = OFF; CREATE TABLE t (id INTEGER PRIMARY KEY, v BLOB);"
            "CREATE INDEX t_v ON t (v)"
        )

    def write(self, rng: Random, count: int, texts: list[bytes]) -> None:
        with transaction(self.store.db):
            for _ in range(count):
                key = rng.randrange(900)
                self.rows[key] = rng.randbytes(2) + rng.choice(texts) * rng.choice(SIZES)
                self.store.db.execute("REPLACE INTO t VALUES (?, ?)", (key, self.rows[key]))

    def fill_and_erase(self, rng: Random, count: int = 50) -> UnusedBytesWiper:
        self.write(rng, count, [GONE, b"<stayed>"])
        self.store.db.execute("DELETE FROM t WHERE instr(v, ?)", (GONE,))
        self.rows = {key: value for key, value in self.rows.items() if GONE not in value}
        assert self.traces()
        return UnusedBytesWiper(self.path, self.space)

    def traces(self) -> int:
        return sum(each.read_bytes().count(GONE) for each in self.path.parent.iterdir())

    def check(self) -> None:
        with closing(sqlite3.connect(self.path)) as db:
            assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            assert dict(db.execute("SELECT * FROM t")) == self.rows


@pytest.fixture
def file(tmp_path: Path) -> Iterator[File]:
    file = File(tmp_path / "history.sqlite")
    with closing(file.store):
        yield file


@pytest.mark.parametrize("seed", range(12))
def test_no_trace_is_left_while_sqlite_splits_and_moves_pages(
    file: File, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unused_bytes, "PAGES_PER_STEP", 60)
    rng = Random(seed)
    wiper = file.fill_and_erase(rng, 1_500)
    while not wiper.is_done:
        assert wiper.step()
        file.write(rng, seed, [b"<stayed>"])
        if seed % 2:
            file.space.release(1)
    file.write(rng, 30, [b"<stayed>"])  # SQLite's cache must not bring anything back.
    assert not file.traces()
    file.check()
    assert file.store.db.execute("PRAGMA wal_autocheckpoint").fetchone() == (1_000,)


def test_a_reader_keeps_what_it_sees(file: File) -> None:
    file.write(Random(1), 20, [GONE])
    before = dict(file.rows)
    with closing(sqlite3.connect(file.path)) as reader:
        reader.execute("BEGIN").execute("SELECT * FROM progress").fetchall()
        wiper = file.fill_and_erase(Random(2))
        assert not wiper.step()
        assert dict(reader.execute("SELECT * FROM t")) == before
    assert wiper.step() and wiper.is_done
    assert not file.traces()


def test_a_damaged_pointer_map_costs_no_row(file: File) -> None:
    wiper = file.fill_and_erase(Random(1))
    file.space.checkpoint()
    descriptor = file.store.descriptor()
    roles = os.pread(descriptor, 4_096, 4_096)[::5]
    for role in (unused_bytes.ROOT, unused_bytes.TREE, unused_bytes.FIRST_OVERFLOW):
        offset = 4_096 + 5 * roles.rindex(role, 0, 60)
        os.pwrite(descriptor, bytes([unused_bytes.FREE]), offset)
        with pytest.raises(HistoryError, match="is damaged"):
            wiper.step()
        os.pwrite(descriptor, bytes([role]), offset)
        wiper = UnusedBytesWiper(file.path, file.space)
    file.check()


def test_a_file_without_a_pointer_map_names_its_conversion(file: File) -> None:
    file.store.db.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
    wiper = file.fill_and_erase(Random(1))
    with pytest.raises(HistoryError, match="old layout") as refusal:
        wiper.step()
    file.store.db.executescript(str(refusal.value).split("'")[1])
    assert wiper.step()
    assert not file.traces()
    file.check()


@pytest.mark.parametrize("mode", ["TRUNCATE", "PASSIVE"])
@pytest.mark.parametrize("seed", range(6))
def test_the_pass_starts_again_after_another_programs_checkpoint(
    file: File, seed: int, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unused_bytes, "PAGES_PER_STEP", 60)
    rng = Random(seed)
    wiper = file.fill_and_erase(rng, 1_500)
    with closing(sqlite3.connect(file.path)) as other:
        for _ in range(8):
            assert wiper.step()
            file.write(rng, 20, [b"<stayed>"])
            file.store.db.execute("PRAGMA incremental_vacuum(20)").fetchall()
            other.execute(f"PRAGMA wal_checkpoint({mode})")
            file.write(rng, 1, [b"<stayed>"])
        while not wiper.is_done:
            assert wiper.step()
    assert not file.traces()
    file.check()
