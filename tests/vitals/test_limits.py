"""Tests memory and file limits: where they come from, and that each threshold is logged once."""

import ctypes
import gc
import logging
import os
import resource
import time
from pathlib import Path

import pytest

from cluster.vitals import Vitals, file_descriptors, malloc_tuning, memory
from cluster.vitals.budgets import Budgets
from cluster.vitals.memory import MemoryLimit, effective_limit, rss_bytes, used_bytes
from cluster.vitals.vitals import ResourceUsage
from tests.own_process import in_own_process

GIB = 1 << 30


@pytest.fixture(autouse=True)
def machine_of_ten_gib(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "machine_bytes", lambda: 10 * GIB)


def groups(tmp_path: Path, membership: str, files: dict[str, str]) -> tuple[Path, Path]:
    """A made-up /proc/self and /sys/fs/cgroup."""
    proc, cgroups = tmp_path / "proc", tmp_path / "cgroup"
    proc.mkdir()
    (proc / "cgroup").write_text(membership)
    for name, text in files.items():
        path = cgroups / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return proc, cgroups


def test_the_lower_of_the_setting_and_the_container_counts(tmp_path: Path) -> None:
    folders = groups(tmp_path, "0::/a", {"a/memory.max": f"{GIB}\n"})
    container = effective_limit(0, *folders)
    assert effective_limit(4096, *folders) == container
    assert effective_limit(1024, *folders) == container
    lower = effective_limit(100, *folders)
    assert lower == MemoryLimit(100 << 20, "memory_limit_mb", container=container)


def test_the_setting_may_exceed_the_default_share_of_the_machine(tmp_path: Path) -> None:
    assert effective_limit(9 * 1024, *groups(tmp_path, "0::/", {})).limit == 9 * GIB


def test_the_tightest_of_nested_cgroups_counts(tmp_path: Path) -> None:
    files = {
        "a/b/memory.max": "max\n",
        "a/memory.max": f"{GIB}\n",
        "a/memory.stat": "file 5000\nanon 700\nslab 3\n",
        "memory.max": f"{4 * GIB}\n",
    }
    bound = effective_limit(0, *groups(tmp_path, "0::/a/b\n", files))
    assert (bound.limit, bound.source) == (GIB, str(tmp_path / "cgroup" / "a"))
    assert used_bytes(bound) == 700


def test_the_threshold_for_throttling_is_a_limit_too(tmp_path: Path) -> None:
    files = {"a/memory.max": f"{2 * GIB}\n", "a/memory.high": f"{GIB}\n"}
    assert effective_limit(0, *groups(tmp_path, "0::/a\n", files)).limit == GIB


def test_in_a_container_the_own_group_may_look_like_the_root(tmp_path: Path) -> None:
    files = {"memory.max": f"{2 * GIB}\n", "memory.stat": "anon 9\n"}
    bound = effective_limit(0, *groups(tmp_path, "0::/docker/abc\n", files))
    assert (bound.limit, used_bytes(bound)) == (2 * GIB, 9)


def test_cgroups_v1_is_understood(tmp_path: Path) -> None:
    membership = "5:devices:/\n4:memory:/box\n0::/\n"
    files = {
        "memory/box/memory.limit_in_bytes": f"{GIB}\n",
        "memory/box/memory.stat": "rss 1\ntotal_rss 12\n",
        "memory/memory.limit_in_bytes": "9223372036854771712\n",
    }
    bound = effective_limit(0, *groups(tmp_path, membership, files))
    assert (bound.limit, used_bytes(bound)) == (GIB, 12)


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"memory.max": "max\n"},
        {"memory/memory.limit_in_bytes": "9223372036854771712\n"},
        {"memory.max": f"{11 * GIB}\n"},
    ],
    ids=["no groups", "unlimited", "unlimited in the first version", "beyond the machine"],
)
def test_the_default_limit_is_most_of_the_machine(
    tmp_path: Path, files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    bound = effective_limit(0, *groups(tmp_path, "4:memory:/\n0::/\n", files))
    assert bound == MemoryLimit(8 * GIB, "machine")
    resident = rss_bytes()  # A second reading may differ.
    monkeypatch.setattr(memory, "rss_bytes", lambda: resident)
    assert used_bytes(bound) == resident > 1 << 20


@pytest.mark.parametrize(("resident", "used"), [(50, 50), (95, 65)])
def test_free_heap_memory_is_released_when_memory_is_short(
    resident: int, used: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    vitals, sizes = Vitals(read_limit=lambda: memory.effective_limit(100)), [resident]
    monkeypatch.setattr(malloc_tuning, "release_free_pages", lambda: sizes.append(resident - 30))
    monkeypatch.setattr(memory, "used_bytes", lambda bound: sizes[-1] << 20)
    vitals.check()
    assert vitals.memory.used == used << 20


@pytest.mark.parametrize(
    ("resident", "charged", "fork", "collections"),
    [(50, 0, 0, 0), (95, 0, 0, 1), (50, 40, 0, 1), (95, 0, 1, 0)],
)
def test_garbage_is_collected_once_when_memory_is_short_unless_a_fork_runs(
    resident: int, charged: int, fork: int, collections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    vitals, sizes = Vitals(read_limit=lambda: memory.effective_limit(100)), [resident]
    vitals.memory.charged = charged << 20
    monkeypatch.setattr(time, "monotonic", lambda: 1.0)
    monkeypatch.setattr(gc, "collect", lambda: sizes.append(resident - 5))
    monkeypatch.setattr(memory, "used_bytes", lambda bound: sizes[-1] << 20)
    monkeypatch.setattr(memory, "fork_bytes", lambda: fork)
    for _ in range(2):
        vitals.check()
        assert vitals.memory.used == (resident - 5 * collections) << 20
    assert len(sizes) == 1 + collections


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_trim"), reason="It needs glibc.")
def test_the_heap_returns_its_free_pages() -> None:
    pieces = [b"x" * (50_000 + n) for n in range(600)]
    del pieces[::2]
    before = rss_bytes()
    malloc_tuning.release_free_pages()
    assert rss_bytes() < before - 5_000_000


@pytest.mark.parametrize(("forks", "is_exhausted"), [(15, False), (35, True)])
def test_forks_count_where_they_exceed_their_reserve(
    forks: int, is_exhausted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    vitals = Vitals(read_limit=lambda: memory.effective_limit(100), budgets=Budgets(100 << 20))
    vitals.memory.reserved = 20 << 20
    monkeypatch.setattr(memory, "used_bytes", lambda bound: 60 << 20)
    monkeypatch.setattr(memory, "fork_bytes", lambda: forks << 20)
    vitals._check_all()
    assert vitals.memory.is_exhausted == is_exhausted


@pytest.mark.parametrize(("own", "is_exhausted"), [(75, True), (65, False)])
def test_a_fork_never_makes_room_and_stops_work_that_can_wait(
    own: int, is_exhausted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    vitals = Vitals(read_limit=lambda: memory.effective_limit(100), budgets=Budgets(100 << 20))
    bound = memory.MemoryLimit(100 << 20, "cgroup", (Path("memory.stat"), "anon"))
    monkeypatch.setattr(memory, "effective_limit", lambda setting: bound)
    monkeypatch.setattr(gc, "collect", int)
    vitals.memory.reserved = 20 << 20
    for used, forks in ((own, 0), (own + 6, 18)):  # A reader has ended between the two readings.
        monkeypatch.setattr(memory, "used_bytes", lambda bound, used=used: used << 20)
        monkeypatch.setattr(memory, "fork_bytes", lambda forks=forks: forks << 20)
        vitals._check_all()
    assert vitals.memory.is_exhausted == is_exhausted
    assert vitals.budgets.is_memory_short


@pytest.mark.real
@pytest.mark.skipif(
    not Path("/proc/thread-self/children").exists(), reason="/proc does not list children"
)
def test_pages_that_the_node_changes_after_a_fork_are_counted() -> None:
    data, (source, sink) = bytearray(b"x") * (30 << 20), os.pipe()
    if not (child := os.fork()):
        os.read(source, 1)
        os._exit(0)
    try:
        before = memory.fork_bytes()
        data.reverse()
        assert memory.fork_bytes() - before > 25 << 20
    finally:
        os.write(sink, b"x")
        os.waitpid(child, 0)
        os.close(source)
        os.close(sink)


def levels(caplog: pytest.LogCaptureFixture, level: ResourceUsage, *used: int) -> list[str]:
    """Returns the log levels of the records that each amount in `used` causes."""
    said = []
    for amount in used:
        caplog.clear()
        level.note(amount)
        said.append(" ".join(record.levelname for record in caplog.records))
    return said


def test_each_threshold_crossing_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "quorate.vitals")
    level = ResourceUsage("things", 1, 100, "get more")
    assert levels(caplog, level, 79, 80, 79, 81, 76, 80) == ["", "WARNING", "", "", "", ""]
    assert level.describe() == "80 of 100 things are in use"
    assert levels(caplog, level, 90, 89, 90, 86) == ["ERROR", "", "", ""]
    assert level.is_exhausted
    assert levels(caplog, level, 84) == [""] and not level.is_exhausted
    assert level.is_warned
    assert levels(caplog, level, 74, 80) == ["INFO", "WARNING"]


def test_crossing_both_thresholds_at_once_logs_both(caplog: pytest.LogCaptureFixture) -> None:
    level = ResourceUsage("things", 1, 100, "get more")
    assert levels(caplog, level, 95) == ["WARNING ERROR"]
    assert "95 of 100 things are in use: new work is refused" in caplog.text


def is_full_at(usage: ResourceUsage, used: int, reusable: int) -> bool:
    usage.reusable = reusable
    usage.note(used)
    assert usage.is_critical == usage.is_exhausted == usage.is_warned
    return usage.is_critical


def test_growth_that_cannot_reuse_freed_memory_is_refused_near_the_reserve() -> None:
    usage = ResourceUsage("things", 1, 1_000, "get more")
    usage.reserved = 160
    found = [is_full_at(usage, used, 300) for used in (809, 810, 819, 820, 830)]
    assert found == [False, False, False, True, True]


def test_an_emptied_node_accepts_work_although_it_cannot_return_its_memory() -> None:
    usage = ResourceUsage("things", 1, 1_000, "get more")
    usage.reserved = 160
    assert is_full_at(usage, 820, 100)
    assert not is_full_at(usage, 820, 300)
    assert not is_full_at(usage, 835, 400)  # The rest of the backlog has ended.
    assert is_full_at(usage, 845, 400)
    assert is_full_at(usage, 880, 500)  # Most of the reserve must stay free in any case.


def test_garbage_is_collected_once_after_the_state_has_shrunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    vitals, sizes = Vitals(read_limit=lambda: memory.effective_limit(100)), [95]
    monkeypatch.setattr(memory, "used_bytes", lambda bound: sizes[-1] << 20)
    monkeypatch.setattr(memory, "fork_bytes", int)
    monkeypatch.setattr(gc, "collect", lambda: sizes.append(sizes[-1] - 5))
    monkeypatch.setattr("cluster.vitals.vitals.CHECK_FACTOR", 0)
    vitals.check()
    vitals.memory.reusable = 30 << 20
    vitals.check()
    vitals.check()
    assert sizes == [95, 90, 85]


def test_without_a_limit_nothing_runs_out(caplog: pytest.LogCaptureFixture) -> None:
    level = ResourceUsage("things", 1, 0, "get more")
    assert levels(caplog, level, 1 << 40) == [""]
    assert not level.is_exhausted and not level.is_warned


@pytest.fixture
def few_files(monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[int, int]]:
    """Fakes the limits on open files, and returns their current values."""
    kept = {"now": (1_024, 4_096)}
    monkeypatch.setattr(resource, "getrlimit", lambda which: kept["now"])
    monkeypatch.setattr(resource, "setrlimit", lambda which, limits: kept.update(now=limits))
    return kept


def test_the_soft_limit_becomes_the_hard_one(few_files: dict[str, tuple[int, int]]) -> None:
    file_descriptors.raise_limit()
    assert few_files["now"] == (4_096, 4_096)
    assert file_descriptors.limit() == 4_096


def test_a_limit_that_cannot_be_raised_stays(
    few_files: dict[str, tuple[int, int]],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def refuse(which: int, limits: tuple[int, int]) -> None:
        raise ValueError("not allowed to raise maximum limit")

    monkeypatch.setattr(resource, "setrlimit", refuse)
    file_descriptors.raise_limit()
    assert few_files["now"] == (1_024, 4_096)
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


def test_too_few_files_for_what_is_expected_is_said_with_the_fix(
    few_files: dict[str, tuple[int, int]],
) -> None:
    assert file_descriptors.shortage_warning(800) is None
    line = file_descriptors.shortage_warning(3_000)
    assert line is not None and "\n" not in line
    assert "1024 files" in line and "connections_expected" in line and "3128" in line


@pytest.mark.real
@in_own_process  # The threads and the garbage of other tests close files at any time.
def test_open_file_descriptors_are_counted(tmp_path: Path) -> None:
    before = file_descriptors.count()
    with (tmp_path / "x").open("w"), (tmp_path / "y").open("w"):
        assert file_descriptors.count() == before + 2
