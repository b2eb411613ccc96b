"""Tests that a new job option changes nothing for the jobs that do not use it."""

import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from cluster.machine.feature_level_support import FIELD_LEVELS
from cluster.machine.stored.stable_encoding import ALWAYS_ENCODED

ROOT = Path(__file__).parents[3]
CHECK = """
import msgspec, test_golden_log as golden
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.reducers.workflows import advancing

for spec in (JobSpec("a"), JobSpec("a", first=1), JobSpec("a", second="x")):
    assert msgspec.msgpack.decode(encode_stable(spec), type=JobSpec) == spec
assert len(msgspec.msgpack.decode(encode_stable(JobSpec("a")))) == 7
advancing.READ_AT_ONCE = 2  # as when the golden states were written
for name in ("v11", "v12", "v13", "old-branches"):
    golden.test_a_golden_log_replays_to_the_same_digests_and_states(name)
for command in golden.SAMPLES:
    golden.test_a_commands_encoding_is_unchanged(command)
golden.test_a_golden_snapshot_is_written_back_unchanged()
"""


@pytest.mark.parametrize("kind", ALWAYS_ENCODED, ids=lambda kind: kind.__name__)
def test_new_fields_are_appended_with_a_default_and_a_level(kind: type[msgspec.Struct]) -> None:
    names, fields = ALWAYS_ENCODED[kind].split(), msgspec.structs.fields(kind)
    assert [field.name for field in fields[: len(names)]] == names
    for field in fields[len(names) :]:
        assert field.default is not msgspec.NODEFAULT
        assert f"{kind.__name__}.{field.name}" in FIELD_LEVELS


@pytest.mark.real
def test_released_logs_replay_after_the_spec_has_grown(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "cluster", tmp_path / "cluster")
    module = tmp_path / "cluster/machine/stored/jobs/rows.py"
    end = "\n\nclass KeyChange("
    module.write_text(
        module.read_text().replace(end, f"    first: int = 0\n    second: str = ''\n{end}")
    )
    paths = [str(path) for path in (tmp_path, ROOT, ROOT / "tests/machine")]
    program = f"import sys; sys.path[:0] = {paths!r}{CHECK}"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr
