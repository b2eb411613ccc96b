"""Replacing a file over SFTP. The server of the store tests has neither modes nor links."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorate.system.file_stores.fsspec_transfer import put_whole_file


class DiskAsSftp:
    protocol = ("sftp", "ssh")
    ftp = SimpleNamespace(lstat=os.lstat, stat=os.stat, normalize=os.path.realpath, chmod=os.chmod)
    mv = staticmethod(os.replace)
    rm_file = staticmethod(os.unlink)

    def create_empty(self, path: str, mode: int) -> None:
        Path(path).touch(mode)

    def put_file(self, source: str, target: str) -> None:
        shutil.copyfile(source, target)
        self.mode_during_upload = Path(target).stat().st_mode & 0o777


@pytest.mark.parametrize("mode", [0o600, 0o400, 0o666])
@pytest.mark.parametrize("name", ["real", "link"])
def test_a_target_keeps_its_mode_and_its_link(tmp_path: Path, mode: int, name: str) -> None:
    (tmp_path / "source").write_text("new")
    real = tmp_path / "real"
    real.touch()
    real.chmod(mode)
    (tmp_path / "link").symlink_to("real")
    files = DiskAsSftp()
    put_whole_file(files, tmp_path / "source", str(tmp_path / name))
    assert real.read_text() == "new"
    assert (tmp_path / "link").is_symlink()
    assert real.stat().st_mode & 0o777 == mode
    assert files.mode_during_upload & 0o077 & ~mode == 0


def test_a_read_only_folder_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> None:
        raise PermissionError("Permission denied")

    (tmp_path / "source").touch()
    monkeypatch.setattr(DiskAsSftp, "put_file", refuse)
    with pytest.raises(PermissionError, match=f"create and rename files in {tmp_path}/"):
        put_whole_file(DiskAsSftp(), tmp_path / "source", f"{tmp_path}/target")
