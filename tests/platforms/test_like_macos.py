"""Runs a node and a worker without the functions and files that only Linux has."""

import sys
from pathlib import Path

import pytest

from chaos.live.processes import ROOT, Child, LocalCluster
from quorate import Client, JobFailed

pytestmark = [
    pytest.mark.counts_work,
    pytest.mark.real,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can imitate macOS"),
]
TASKS = """
import os
from quorate import Context, Scheduler

app = Scheduler(name="shop")

@app.task(name="sees_linux")
def sees_linux() -> bool:
    return hasattr(os, "fdatasync") or os.path.exists("/proc/self")

@app.task(name="durable")
async def durable(ctx: Context) -> int:
    await ctx.sleep("pause", 0.01)
    return await ctx.run("size", len, "x" * 7)
"""


async def test_jobs_backups_and_a_restart_work_and_every_sync_is_full(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(TASKS)
    paths = [Path(__file__).with_name("like_macos"), tmp_path, ROOT]
    env = {"PYTHONPATH": ":".join(map(str, paths)), "SYNC_LOG": str(tmp_path / "syncs")}
    flags = ["--backup-folder", str(tmp_path / "backups"), "--backup-log"]
    async with (
        LocalCluster(tmp_path, 1, flags, env) as cluster,
        Client(cluster.urls) as client,
    ):
        worker = await cluster.worker(
            "w", "shop:app", slots=2, flags=["--processes", "2", "--command"]
        )
        assert await (await client.submit("sees_linux")).result(60) is False
        durable = await client.submit("durable")
        assert await durable.result(60) == 7
        command = await client.submit("command", {"command": "sleep 0.1; echo hi"}, max_retries=0)
        assert "hi" in str(await command.result(60))
        with pytest.raises(JobFailed, match="3"):
            await (await client.submit("command", {"command": "exit 3"}, max_retries=0)).result(60)
        for path in ("/metrics", "/v1/cluster", "/v1/stats"):
            await cluster.get(path)

        argv = [sys.executable, "-m", "quorate", "cluster", "backup", str(tmp_path / "all.tar")]
        backup = Child("backup", argv, tmp_path, env | {"QUORATE_NODES": cluster.urls})
        await backup.start()
        assert await backup.wait() == 0, backup.log_text()

        assert await worker.stop() == 0
        assert await cluster.nodes[0].stop() == 0
        await cluster.start_nodes()
        assert (await cluster.get(f"/v1/jobs/{durable.id}"))["status"] == "completed"
        assert "Traceback" not in cluster.nodes[0].log_text()
    assert set((tmp_path / "syncs").read_text().split()) == {"full"}
