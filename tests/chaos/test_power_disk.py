"""Tests the power-loss model and the recorder: which disk contents can survive, and which not."""

import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from chaos.live.power.build_recorder import NoRecorderError, recorder
from chaos.live.power.contents import Change, File
from chaos.live.power.disk import Disks
from chaos.live.power.oplog import Kind, OperationLog

SEEDS = 300
A, B, C, NONE = (letter * 512 for letter in (b"a", b"b", b"c", b"\0"))


def left_of(*pending: Change, synced: bytes = A + A) -> set[bytes]:
    file = File([Change(Kind.WRITE, 0, synced), *pending], synced=1)
    return {file.after_power_loss(Random(seed)).whole() for seed in range(SEEDS)}


def test_a_sector_has_any_of_its_versions_but_no_mixture() -> None:
    first, second = Change(Kind.WRITE, 0, B), Change(Kind.WRITE, 0, C + C)
    assert left_of(first, second) == {one + two for one in (A, B, C) for two in (A, C)}


def test_writes_to_one_sector_are_never_reordered() -> None:
    found = left_of(Change(Kind.WRITE, 0, b"1"), Change(Kind.WRITE, 1, b"2"), synced=b"00")
    assert found == {b"00", b"10", b"12"}


def test_what_was_synced_stays() -> None:
    file = File([Change(Kind.WRITE, 0, A), Change(Kind.WRITE, 512, B)], synced=2)
    assert {file.after_power_loss(Random(seed)).whole() for seed in range(SEEDS)} == {A + B}


def test_a_new_size_may_be_there_before_the_data() -> None:
    assert left_of(Change(Kind.WRITE, 512, B), synced=A) == {A, A + NONE, A + B}


def test_truncated_data_never_returns_in_a_file_that_grew_again() -> None:
    found = left_of(Change(Kind.SIZE, 0), Change(Kind.GROW, 1024), Change(Kind.WRITE, 512, B))
    assert found == {A + A, b"", NONE + NONE, NONE + B}


# The remaining tests record real processes.

USES_FILES = """
import os, shutil, sqlite3, threading
from pathlib import Path

os.mkdir("folder")
db = sqlite3.connect("table.sqlite")
db.execute("PRAGMA journal_mode = WAL")
db.execute("CREATE TABLE job (id)")
db.commit()
if os.fork() == 0:  # as a node's snapshots are written
    os.closerange(3, 65536)
    with open("folder/child.tmp", "wb") as file:
        file.write(b"c" * 100_000)
        file.flush()
        os.fsync(file.fileno())
    os._exit(0)
os.wait()
os.rename("folder/child.tmp", "folder/child")

def write(name):
    file = os.open(name, os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(file, 0, 50_000)
    for number in range(50):
        os.pwritev(file, [b"two", b"parts"], 100 * number)
    os.ftruncate(file, 20_000)

threads = [threading.Thread(target=write, args=(f"thread{n}",)) for n in range(4)]
for thread in threads: thread.start()
for thread in threads: thread.join()
with open("appended", "ab", buffering=0) as file:
    file.write(b"1")
    file.write(b"2")
shutil.copyfile("appended", "folder/copy")
os.link("appended", "linked")
os.replace("thread1", "thread2")
Path("thread3").unlink()
Path("thread0").write_text("emptied first")
"""


def recorded(folder: Path, program: str) -> tuple[OperationLog, Disks]:
    """Runs a program on machine `m`, and returns the operation log and the replayed disks."""
    log = OperationLog(folder / "machines", folder / "operations")
    machine = log.root / "m"
    machine.mkdir(parents=True)
    log.begin()
    try:
        env = {**os.environ, **log.env}
    except NoRecorderError as error:
        pytest.skip(str(error))
    subprocess.run([sys.executable, "-c", program], cwd=machine, env=env, check=True)
    disks = Disks()
    for record in log.read():
        disks.follow(record, log.root)
    return log, disks


@pytest.mark.real
def test_the_log_records_all_file_operations(tmp_path: Path) -> None:
    log, disks = recorded(tmp_path, USES_FILES)
    assert disks.differences("m", log.root / "m") == []
    disks.write("m", tmp_path / "again")
    assert disks.differences("m", tmp_path / "again") == []
    (tmp_path / "again" / "appended").write_bytes(b"13")
    assert disks.differences("m", tmp_path / "again") == [
        "appended differs between the model and the disk"
    ]


SAVES = """
import os

def save(name, *, content, folder):
    with open("part", "wb") as file:
        file.write(b"whole")
        file.flush()
        if content:
            os.fsync(file.fileno())
    os.rename("part", name)
    if folder:
        os.fsync(os.open(".", os.O_RDONLY))

save({name!r}, content={content}, folder={folder})
"""


def fates(folder: Path, *, content: bool, name: bool) -> set[bytes | None]:
    """Returns a file's possible contents after a power loss, given which syncs its save made."""
    _, disks = recorded(folder, SAVES.format(name="new", content=content, folder=name))
    found = set()
    for seed in range(100):
        disks.write("m", folder / str(seed), Random(seed))
        path = folder / str(seed) / "new"
        found.add(path.read_bytes() if path.exists() else None)
    return found


@pytest.mark.real
def test_a_file_is_safe_once_content_and_name_are_synced(tmp_path: Path) -> None:
    assert fates(tmp_path / "both", content=True, name=True) == {b"whole"}
    assert fates(tmp_path / "content", content=True, name=False) == {b"whole", None}
    assert fates(tmp_path / "name", content=False, name=True) == {b"whole", b"", b"\0" * 5}


@pytest.mark.real
def test_half_a_record_of_a_killed_process_is_left_out(tmp_path: Path) -> None:
    log, _ = recorded(tmp_path, "open('a', 'w').write('x' * 100)")
    whole = log.path.read_bytes()
    records = [*log.read()]
    log.path.write_bytes(whole[:-30] + whole[records[0].end :])
    assert [r.kind for r in log.read()] == [r.kind for r in (*records[:-1], *records[1:])]


def test_a_missing_compiler_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(NoRecorderError, match="there is no C compiler"):
        recorder()
