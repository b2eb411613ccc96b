"""Tests that scratch files return what was written, report damage and release their space."""

import asyncio
import copy
import gc
import os
import random
from pathlib import Path

import pytest

from cluster.consensus.snapshots.forked_child import ForkedChild
from cluster.utils import scratch_files
from cluster.utils.scratch_files import ScratchError, ScratchFiles


def test_values_come_back_and_a_file_goes_with_its_last_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scratch_files, "FILE_BYTES", 5_000)
    monkeypatch.setattr(scratch_files, "WRITE_BYTES", 2_000)
    rng, files, before = random.Random(1), ScratchFiles(tmp_path), {*scratch_files.DESCRIPTORS}
    values = [rng.randbytes(rng.randrange(900)) for _ in range(100)]
    written = files.write(values)
    assert [*map(bytes, written)] == values
    assert [*map(len, written)] == [*map(len, values)]
    assert copy.deepcopy(written) == values
    assert [*tmp_path.iterdir()] == [], "nothing is left behind after a kill"
    size, garbage = files.usage()
    assert size - garbage == sum(map(len, values))
    del written[1:]
    assert files.usage()[0] < size / 5
    assert written[0].is_in_sparse_file
    written.clear()
    assert files.usage() == (0, 0)
    assert before >= scratch_files.DESCRIPTORS


def test_parts_of_values_are_read_alone_or_together(tmp_path: Path) -> None:
    rng = random.Random(2)
    data = rng.randbytes(20_000)
    (whole,) = ScratchFiles(tmp_path).write([data])
    cuts = sorted([0, 4_096, 4_096, 20_000, *rng.sample(range(20_000), 30)])
    parts = [*map(slice, cuts, cuts[1:]), slice(5, -1), slice(9, 3), slice(None)]
    expected = [data[part] for part in parts]
    assert [bytes(whole[part]) for part in parts] == expected
    mixed = [whole[part] if index % 7 else data[part] for index, part in enumerate(parts)]
    assert b"|".join(scratch_files.read_all(mixed)) == b"|".join(expected)
    assert not gc.is_tracked(whole)


@pytest.mark.parametrize("damage", ["changed", "cut"])
def test_damage_is_reported_and_never_returned(tmp_path: Path, damage: str) -> None:
    told: list[str] = []
    (value,) = ScratchFiles(tmp_path, told.append).write([b"x" * 100])
    descriptor = value._file.descriptor
    if damage == "cut":
        os.ftruncate(descriptor, 2)
    else:
        os.pwrite(descriptor, b"y", 50)
    with pytest.raises(ScratchError, match="restart the node"):
        bytes(value)
    assert str(tmp_path) in told[0]


@pytest.mark.real
async def test_a_forked_child_reads_values_that_the_parent_has_dropped(tmp_path: Path) -> None:
    held = ScratchFiles(tmp_path).write([b"x" * 100])

    def work(_: object) -> None:
        (tmp_path / "out").write_bytes(bytes(held[0]))

    running = asyncio.ensure_future(ForkedChild().run(work))
    await asyncio.sleep(0)  # It has forked.
    held.clear()
    await running
    assert (tmp_path / "out").read_bytes() == b"x" * 100
