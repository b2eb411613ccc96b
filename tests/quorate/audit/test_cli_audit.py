"""Tests that `quorate audit` exports and verifies the trail of the cluster and of a tenant."""

import asyncio
import json
from pathlib import Path

import pytest

from quorate import Client
from quorate.cli import main
from quorate.testing import local_node


async def test_a_trail_is_exported_to_a_file_and_verified_by_a_cluster_admin(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # `--key-file` sets this variable, which must not leak into later tests.
    monkeypatch.setenv("QUORATE_KEY_FILE", "")
    async with local_node() as url:

        async def cli(key: str, *argv: str) -> tuple[int, dict[str, object]]:
            argv = ("audit", *argv, "--json", "--nodes", url, "--key-file", str(tmp_path / key))
            code = await asyncio.to_thread(main, [*argv])
            return code, json.loads(capsys.readouterr().out.splitlines()[0])

        async with Client(url) as anybody:
            await anybody.upgrade()
            admin_key = (await anybody.access.init()).key
        async with Client(url, key=admin_key) as admin:
            red_key = (await admin.access.create("lead", "admin", tenant="red")).key
            (tmp_path / "admin").write_text(admin_key)
            (tmp_path / "red").write_text(red_key)
            for key, there, new in (("admin", 2, 2), ("red", 2, 1)):
                file = str(tmp_path / f"{key}.jsonl")
                assert (await cli(key, "export", file))[1]["new"] == there
                assert (await cli(key, "export", file))[1]["new"] == 0
                await admin.queues.pause("red.mail")
                await admin.queues.pause("blue.mail")
                assert (await cli(key, "export", file))[1]["new"] == new
                assert len((tmp_path / f"{key}.jsonl").read_text().splitlines()) == there + new
        assert (await cli("admin", "list"))[1]["target"] == "queue blue.mail"
        assert (await cli("red", "list"))[1]["target"] == "queue mail"
        assert (await cli("admin", "list", "--tenant", "default"))[1]["target"] == "queue blue.mail"
        code, told = await cli("admin", "verify", str(tmp_path / "admin.jsonl"))
        assert (code, told["faults"]) == (0, [])
        whole = (tmp_path / "admin.jsonl").read_text().splitlines(keepends=True)
        for gone in range(len(whole)):  # a missing last entry is read from the cluster
            (tmp_path / "less").write_text("".join(whole[:gone] + whole[gone + 1 :]))
            code, told = await cli("admin", "verify", str(tmp_path / "less"))
            missing = f"entries {gone + 1} to {gone + 1} are missing"
            assert told["faults"] == ([missing] if gone < len(whole) - 1 else [])
        code, told = await cli("red", "verify", str(tmp_path / "red.jsonl"))
        assert (code, "use a key of an admin of the cluster" in str(told["faults"])) == (1, True)
