"""Tests the backup file format, and restoring a node from a backup."""

import hashlib
import json
import shutil
import tarfile
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from backup_rig import FLAGS, NODE_A, keep, replayed, write_backup

from cluster.backup import BackupError, Manifest, open_backup_file
from cluster.backup.__main__ import main
from cluster.backup.job_history_backup import HistoryRestorer
from cluster.backup.log_archive import LogArchiveWriter
from cluster.backup.manifest import CHECK, NO_CHECK, STATE, decode_manifest, encode_manifest
from cluster.backup.restore import load_state, prepare_restored_state
from cluster.consensus import ConsensusStartError, create_data_folder
from cluster.consensus.log.data_folder_lock_and_checks import DataFolder
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.history.job_rows_to_records import (
    from_history_record,
    needs_bytes,
    spec_bytes,
    to_history_record,
)
from cluster.history.record_types import FinishedJob, PastAttempt
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.apply import apply
from cluster.machine.commands import (
    Batch,
    CompleteJobs,
    encode_batch,
)
from cluster.machine.stored.jobs.rows import JobSpec, Needs


def test_a_backup_is_a_tar_that_anybody_can_read(tmp_path: Path) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(4), 40)
    with tarfile.open(path) as tar:
        assert tar.getnames() == ["manifest.json", STATE]
    with open_backup_file(path) as bundle:
        bundle.check()
        state, index, term = load_state(bundle)
    assert (index, term, state.digest) == (40, 3, replayed(4).digest)


def test_every_damaged_byte_of_the_state_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(2), 20)
    whole = path.read_bytes()
    with open_backup_file(path) as bundle:
        size = bundle.manifest.parts[STATE].bytes
    begin = whole.index(b"QRTSNAP1")
    for at in range(begin, begin + size, 7):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with open_backup_file(path) as bundle, pytest.raises(BackupError, match="damaged"):
            bundle.check()


def test_every_damaged_byte_of_the_manifest_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(2), 20)
    whole = path.read_bytes()
    begin, end = whole.index(b"{\n"), whole.index(b'"check"')
    for at in range(begin, end):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(BackupError, match="is not a backup"):
            open_backup_file(path)


def test_manifests_of_later_releases_are_read() -> None:
    text = encode_manifest(
        Manifest(
            cluster_id="c", node_id="n", release="1", index=2, term=1, created_ms=1, jobs=0,
            dead_letters=0, schedules=0, has_history=False, parts={},
        )
    )  # fmt: skip
    assert decode_manifest(text).index == 2
    later = text.replace(b'"index"', b'"colour": "red",\n  "index"')
    later = CHECK.sub(NO_CHECK, later)
    check = hashlib.sha256(later).hexdigest().encode()
    later = later.replace(NO_CHECK, b'"check": "%s"' % check)
    assert decode_manifest(later).index == 2


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "not a backup"),
        (b"hello", "not a backup"),
        (bytes(10_240), "not a backup"),
    ],
)
def test_something_else_is_no_backup(content: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "b.tar"
    path.write_bytes(content)
    with pytest.raises(BackupError, match=why):
        open_backup_file(path)


def test_a_backup_that_was_cut_off_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(2), 20)
    whole = path.read_bytes()
    path.write_bytes(whole[:-2_000])
    with open_backup_file(path) as bundle, pytest.raises(BackupError):
        bundle.check()
    for lacking in (1, 512, 1_024):  # only the end-of-archive marker is cut
        path.write_bytes(whole[:-lacking])
        with open_backup_file(path) as bundle, pytest.raises(BackupError, match="is cut off at"):
            bundle.check()


def test_running_jobs_lose_their_attempt_and_are_retried() -> None:
    state = replayed(2)
    assert prepare_restored_state(state, 1_000) == (2, [])
    jobs = state.tables.jobs
    assert [(jobs[i].attempt, jobs[i].failures, jobs[i].worker_id) for i in (1, 2, 3)] == [
        (1, 0, 1),
        (1, 0, 1),
        (0, 0, 0),
    ]
    assert not state.tables.workers
    assert (state.next_job_id, state.next_worker_id) == (7 + 1_000, 2 + 1_000)


def backup_and_log(folder: Path) -> list[str]:
    """Writes a backup at index 30 and log from 10 to 90, and returns the restore command."""
    write_backup(folder / "b.tar", replayed(3), 30)
    keep(folder / "kept", NODE_A, 1, 9)
    return ["restore", str(folder / "b.tar"), "--log", str(folder / "kept")]


@pytest.mark.parametrize(
    ("target", "why"),
    [
        (["--to-index", "20"], "at log index 30, which is after the target log index 20"),
        (
            ["--to-time", "1970-01-01T00:00:02Z"],
            "at 1970-01-01T00:00:03.000Z, which is after the target 1970",
        ),
    ],
)
def test_a_target_before_the_backup_is_refused(
    target: list[str], why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = tmp_path / "data"
    assert main([*backup_and_log(tmp_path), *target, "--", *FLAGS, "--data", str(data)]) == 1
    assert why in capsys.readouterr().err
    assert not data.exists()


def test_a_folder_without_kept_log_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A wrong folder, such as the parent, must not be mistaken for a log without new entries."""
    *command, _ = backup_and_log(tmp_path)
    assert main([*command, str(tmp_path), "--", *FLAGS, "--data", str(tmp_path / "data")]) == 1
    assert "has no archived log" in capsys.readouterr().err


def test_a_restore_that_fails_leaves_no_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [*backup_and_log(tmp_path), "--", *FLAGS, "--data", str(tmp_path / "data")]
    with monkeypatch.context() as broken:
        broken.setattr(HistoryRestorer, "finish", Mock(side_effect=OSError("no space")))
        assert main(command) == 1
    assert "no space" in capsys.readouterr().err
    assert not (tmp_path / "data").exists()
    assert main(command) == 0


def test_a_restore_that_was_killed_leaves_nothing_that_starts(tmp_path: Path) -> None:
    node_id, left = "127.0.0.1:7101", tmp_path / "left"
    with create_data_folder(tmp_path / "data", node_id):
        shutil.copytree(tmp_path / "data", left)
    with pytest.raises(ConsensusStartError, match="a restore into it was interrupted"):
        DataFolder(OS_FILES, left, node_id).open()


def test_what_finished_after_the_backup_is_in_the_history(tmp_path: Path) -> None:
    state, log = replayed(3), LogArchiveWriter(tmp_path / "kept")
    write_backup(tmp_path / "b.tar", state, 30)
    batch = Batch(3, 4_000, [CompleteJobs(1, [1], [1], [b"42"])])
    apply(state, batch)
    log.append([(40, state.digest, encode_batch(batch))])
    log.close()
    command = ["restore", str(tmp_path / "b.tar"), "--log", str(tmp_path / "kept")]
    assert main([*command, "--", *FLAGS, "--data", str(tmp_path / "data")]) == 0
    store = HistoryDatabase(tmp_path / "data" / "history.sqlite")
    row, standing = store.find(1), store.write_progress()
    store.close()
    assert row is not None
    assert (row.index, row.status, row.output) == (40, "completed", b"42")
    assert standing.complete_to == 40
    assert [gap.entries for gap in standing.gaps] == [(1, 30)], "the backup had no history"


def test_different_skip_ids_give_different_cluster_ids(tmp_path: Path) -> None:
    command = backup_and_log(tmp_path)
    found = set()
    for skipped in ("5", "500"):
        data = tmp_path / skipped
        assert main([*command, "--skip-ids", skipped, "--", *FLAGS, "--data", str(data)]) == 0
        found.add(json.loads((data / "identity.json").read_bytes())["cluster_id"])
    assert len(found) == 2


def test_a_folder_with_anything_in_it_is_never_written_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(3), 30)
    data = tmp_path / "data"
    command = ["restore", str(path), "--", *FLAGS, "--data", str(data)]
    assert main(command) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["index"], told["jobs"], told["running_jobs"]) == (30, 9, 2)
    before = sorted(data.rglob("*"))
    assert main(command) == 1
    assert "not an empty folder" in capsys.readouterr().err
    assert sorted(data.rglob("*")) == before


def test_a_new_file_system_counts_as_an_empty_folder(tmp_path: Path) -> None:
    """ext4 creates `lost+found` in every new file system."""
    path, data = tmp_path / "b.tar", tmp_path / "data"
    write_backup(path, replayed(3), 30)
    (data / "lost+found").mkdir(parents=True)
    assert main(["restore", str(path), "--", *FLAGS, "--data", str(data)]) == 0
    assert (data / "identity.json").exists()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--to-index", "5"], "need --log"),
        (["--log", "x", "--to-time", ""], "cannot read ''"),
        (["--log", "x", "--to-time", "yesterday"], "cannot read 'yesterday'"),
        (["--log", "x", "--to-time", "2026-11-21T15:00:00"], "needs a zone"),
        (["--skip-ids", "-1"], "must not be negative"),
        (["--fence-above", str(1 << 53)], "takes a lock's fencing token"),
        (["--", *FLAGS, "--feature-level-max", "16"], "Remove that setting"),
        (["--", "--bogus", "1"], "bogus"),
    ],
)
def test_wrong_arguments_are_one_line_and_make_no_folder(
    arguments: list[str], why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(3), 30)
    if "--" not in arguments:
        arguments = [*arguments, "--", *FLAGS, "--data", str(tmp_path / "data")]
    assert main(["restore", str(path), *arguments]) == 2
    assert why in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


def test_a_history_row_converts_to_a_finished_job_and_back() -> None:
    past = PastAttempt(1, 4, 5, 6, "failed", "ValueError", "no", "log")
    row = FinishedJob(
        job_id=9, index=70, status="failed", name="task", queue="q", tags=("a",), finished_ms=11,
        created_ms=1, run_at_ms=2, started_ms=3, attempt=2, failures=2, worker_id=4, payload=b"p",
        output=b"o", error_type="E", error_message="m", log="l", schedule_id="s", nominal_ms=7,
        unique_key="u", expires_at_ms=8, deadline_ms=12, attempts=(past,),
        spec=spec_bytes(JobSpec("task", "q", 7, tags=("a",))),
        needs=needs_bytes(Needs(("l",))), notes=b"n", paid=13, wasted=14, off_peak=15,
        preemptible=16, repeats=1, output_types='["Decimal"]',
    )  # fmt: skip
    assert to_history_record(from_history_record(row), 70) == row
    assert set(msgspec.structs.asdict(row).values()).isdisjoint({0, "", None})
