"""Tests a backup's tar stream, above all for parts that end on a block boundary (1 in 512)."""

from io import BytesIO
from pathlib import Path

import pytest

from cluster.backup import BackupError, Manifest, open_backup_file
from cluster.backup.manifest import HISTORY, STATE
from cluster.backup.tar_format import END_OF_ARCHIVE, size_and_checksum, stream_tar


def pieces(sizes: dict[str, int]) -> list[bytes]:
    files = {name: BytesIO(b"x" * size) for name, size in sizes.items()}
    manifest = Manifest(
        cluster_id="c", node_id="n", release="1", index=1, term=1, created_ms=1_000, jobs=0,
        dead_letters=0, schedules=0, has_history=HISTORY in sizes,
        parts={name: size_and_checksum(file) for name, file in files.items()},
    )  # fmt: skip
    return list(stream_tar(manifest, {**files}))


@pytest.mark.parametrize("size", [0, 511, 512, 513, 1024])
def test_no_chunk_is_empty_as_that_would_end_the_stream(size: int, tmp_path: Path) -> None:
    found = pieces({STATE: size, HISTORY: size})
    assert all(found)
    assert found[-1] == END_OF_ARCHIVE
    (tmp_path / "b.tar").write_bytes(b"".join(found))
    with open_backup_file(tmp_path / "b.tar") as bundle:
        bundle.check()


@pytest.mark.parametrize(("lacks", "named"), [(3_000, HISTORY), (7_000, STATE)])
def test_the_part_in_which_a_copy_was_cut_off_is_named(
    lacks: int, named: str, tmp_path: Path
) -> None:
    whole = b"".join(pieces({STATE: 3_000, HISTORY: 3_000}))
    (tmp_path / "b.tar").write_bytes(whole[:-lacks])
    with (
        open_backup_file(tmp_path / "b.tar") as bundle,
        pytest.raises(BackupError, match=rf"{named}.*copy"),
    ):
        bundle.check()


@pytest.mark.parametrize(("size", "is_read"), [(512, True), (513, False)])
def test_what_an_earlier_release_sent_without_its_end_is_read(
    size: int, is_read: bool, tmp_path: Path
) -> None:
    """An earlier release stopped at a part that needed no padding. Any other end is a cut."""
    (tmp_path / "b.tar").write_bytes(b"".join(pieces({STATE: size}))[: -len(END_OF_ARCHIVE)])
    with open_backup_file(tmp_path / "b.tar") as bundle:
        if is_read:
            bundle.check()
        else:
            with pytest.raises(BackupError, match="is cut off"):
                bundle.check()
