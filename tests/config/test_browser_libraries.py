"""The lock file pins the content of the browser libraries, and works with any npm mirror."""

import json
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_lock_file_has_checksums_and_no_download_addresses() -> None:
    declared = json.loads((ROOT / "package.json").read_bytes())["dependencies"]
    packages = json.loads((ROOT / "package-lock.json").read_bytes())["packages"]
    assert packages.pop("")["dependencies"] == declared
    assert packages.keys() >= {f"node_modules/{name}" for name in declared}
    for name, package in packages.items():
        assert package["integrity"].startswith("sha512-"), name
        assert "resolved" not in package, name
