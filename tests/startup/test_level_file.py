"""Tests the feature-level file, which keeps an older release from reading a newer data folder."""

from pathlib import Path

import pytest

from cluster.machine.feature_level_support import BASE_LEVEL, OLDEST_SERVED_LEVEL, LevelSupport
from cluster.startup.feature_level_file import FILE, FeatureLevelError, FeatureLevelFile

SERVED = OLDEST_SERVED_LEVEL
OLDER_RELEASE = LevelSupport(SERVED - 1, BASE_LEVEL).meta()
LAST_RELEASE = LevelSupport(SERVED, BASE_LEVEL).meta()
THIS_RELEASE = LevelSupport(SERVED + 1).meta()


def test_a_folder_remembers_its_level(tmp_path: Path) -> None:
    mark = FeatureLevelFile(tmp_path, SERVED + 2)
    mark.read(joins=False)
    mark.record_level(SERVED + 1)
    mark.record_level(SERVED)
    again = FeatureLevelFile(tmp_path, SERVED + 3)
    again.read(joins=False)
    assert again.support(0) == LevelSupport(SERVED + 3, born=SERVED + 2)
    with pytest.raises(
        FeatureLevelError, match=rf"cannot start on .*: the data is at feature level {SERVED + 1}, "
    ):
        FeatureLevelFile(tmp_path, SERVED).read(joins=False)


@pytest.mark.parametrize("was", ["used by a release without levels", "joining"])
def test_only_a_new_folder_of_a_new_cluster_has_a_birth_level(tmp_path: Path, was: str) -> None:
    if was != "joining":
        (tmp_path / "journal").mkdir()
    mark = FeatureLevelFile(tmp_path, 4)
    mark.read(joins=was == "joining")
    assert mark.support(3) == LevelSupport(4, held=3, born=0)
    mark.write()
    again = FeatureLevelFile(tmp_path, 4)
    again.read(joins=False)
    assert again.support(0).born == 0


def test_an_unreadable_level_file_says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("{")
    with pytest.raises(FeatureLevelError, match="move it away"):
        FeatureLevelFile(tmp_path, 4).read(joins=False)


def test_an_unwritable_level_file_does_not_stop_the_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    mark = FeatureLevelFile(tmp_path / "nowhere", SERVED)
    mark.record_level(SERVED)
    assert "cannot be written" in caplog.text


def test_a_flipped_bit_is_not_mistaken_for_a_later_level(tmp_path: Path) -> None:
    """Whichever bit flips, the file is read correctly or the error names it and the fix."""
    mark = FeatureLevelFile(tmp_path, SERVED)
    mark.read(joins=False)
    mark.record_level(SERVED)
    path = tmp_path / FILE
    written = path.read_bytes()
    for bit in range(len(written) * 8):
        flipped = bytearray(written)
        flipped[bit // 8] ^= 1 << bit % 8
        path.write_bytes(flipped)
        again = FeatureLevelFile(tmp_path, SERVED)
        try:
            again.read(joins=False)
        except FeatureLevelError as error:
            assert str(path) in str(error) and "move it away" in str(error)
        else:
            assert (again._contents.level, again.support(0).born) == (SERVED, SERVED)


def test_a_file_without_a_checksum_is_read_but_named_in_errors(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text('{"level":3,"born":3}')
    mark = FeatureLevelFile(tmp_path, 5)
    mark.read(joins=False)
    assert mark.support(0).born == 3
    with pytest.raises(
        FeatureLevelError, match=r"at feature level 3.*comes from .*feature-level.json.*move it"
    ):
        FeatureLevelFile(tmp_path, 2).read(joins=False)


@pytest.mark.parametrize("level", [0, SERVED - 1, SERVED])
def test_which_peers_are_too_old(tmp_path: Path, level: int) -> None:
    (tmp_path / FILE).write_text(f'{{"level":{level}}}')
    mark = FeatureLevelFile(tmp_path, SERVED + 1)
    mark.read(joins=False)
    assert mark.is_peer_too_old({})
    assert mark.is_peer_too_old(OLDER_RELEASE)
    assert mark.is_peer_too_old(LAST_RELEASE) == (level == SERVED - 1)
    assert not mark.is_peer_too_old(THIS_RELEASE)


def test_a_joining_node_that_replays_old_levels_accepts_the_last_release(tmp_path: Path) -> None:
    mark = FeatureLevelFile(tmp_path, SERVED + 1)
    mark.read(joins=True)
    mark.record_level(SERVED - 1)
    assert not mark.is_peer_too_old(LAST_RELEASE)
