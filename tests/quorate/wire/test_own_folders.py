"""Tests that `LockedTempFolder` removes its temporary folder, and those left by killed
processes."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorate.system.self_cleaning_temp_folders import LockedTempFolder

HOLDS = """
import sys
from pathlib import Path
from quorate.system.self_cleaning_temp_folders import LockedTempFolder
with LockedTempFolder("own-", within=Path(sys.argv[1])) as folder:
    (folder / "log.tar").write_bytes(b"much")
    print(folder, flush=True)
    sys.stdin.read()
"""


@pytest.mark.real
def test_the_next_folder_removes_what_a_killed_process_has_left(tmp_path: Path) -> None:
    others = tmp_path / "own-20261224"
    others.mkdir()
    with subprocess.Popen(
        [sys.executable, "-c", HOLDS, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as holder:
        assert holder.stdout is not None
        held = Path(holder.stdout.readline().strip())
        with LockedTempFolder("own-", within=tmp_path) as folder:
            assert {*tmp_path.iterdir()} == {others, held, folder}
        holder.kill()
    assert (held / "log.tar").exists()
    with LockedTempFolder("own-", within=tmp_path) as folder:
        assert {*tmp_path.iterdir()} == {others, folder}
    assert [*tmp_path.iterdir()] == [others]
