"""`quorate cluster keygen` writes files that a node accepts, and replaces none."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.services.access.bootstrap_admin_key import WORKER_KEY_SETTING, read_first_key
from cluster.settings import Settings
from quorate.cli import main

NAMES = ["cluster_secret", "admin.key", "worker.key", "encryption.key"]


def keygen(folder: Path, *flags: str) -> int:
    return main(["cluster", "keygen", str(folder), *flags])


def contents(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text().strip() for path in folder.iterdir()}


def test_a_node_accepts_the_new_files(tmp_path: Path) -> None:
    folder = tmp_path / "new" / "keys"
    assert keygen(folder) == 0
    assert {path.name: path.stat().st_mode & 0o777 for path in folder.iterdir()} == dict.fromkeys(
        NAMES, 0o600
    )
    flags = [
        f"--cluster-secret-file={folder}/cluster_secret",
        f"--encryption-key-file={folder}/encryption.key",
    ]
    assert Settings.load(flags, {}).cluster_secret == contents(folder)["cluster_secret"]
    admin = read_first_key(folder / "admin.key")
    assert read_first_key(folder / "worker.key", WORKER_KEY_SETTING).id != admin.id


@pytest.mark.parametrize("flag", ["--json", "--no-json"])
def test_only_a_missing_file_is_written_and_no_secret_is_printed(
    flag: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keygen(tmp_path)
    before = contents(tmp_path)
    (tmp_path / "worker.key").unlink()
    capsys.readouterr()
    assert keygen(tmp_path, flag) == 0
    after, printed = contents(tmp_path), capsys.readouterr()
    assert [name for name in NAMES if after[name] != before[name]] == ["worker.key"]
    assert after["worker.key"].split("_")[1] != before["worker.key"].split("_")[1]
    assert not [text for text in after.values() if text[-64:] in printed.out + printed.err]
    new = str(tmp_path / "worker.key")
    kept = [str(tmp_path / name) for name in NAMES if name != "worker.key"]
    if flag == "--json":
        assert json.loads(printed.out) == {"written": [new], "kept": kept}
    else:
        assert printed.out.splitlines() == [f"wrote {new}", *(f"kept {path}" for path in kept)]


@pytest.mark.parametrize(
    "make",
    [Path.touch, Path.mkdir, lambda path: path.symlink_to("missing")],
    ids=["empty", "folder", "broken link"],
)
def test_a_path_without_a_secret_is_refused(
    make: Callable[[Path], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make(tmp_path / "worker.key")
    assert keygen(tmp_path) == 2
    assert "worker.key. Restore them" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["worker.key"]
