"""Tests that a cluster restored from a backup sends no notifications until they are resumed."""

import asyncio
import json
from pathlib import Path

import pytest

from cluster.actors.alerts import evaluator as watch
from cluster.backup.__main__ import main
from quorate import Client
from quorate.testing import free_port, local_node
from tests.outside.receivers import PagerDuty, receiving

pytestmark = pytest.mark.counts_work


@pytest.mark.real
async def test_a_restored_copy_does_not_resolve_the_alerts_of_the_live_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    pager, backup = PagerDuty(), tmp_path / "backup.tar"
    raft, http = (f"127.0.0.1:{free_port()}" for _ in range(2))
    async with receiving(pager=pager) as place, local_node() as url, Client(url) as living:
        await living.upgrade()
        await living.channels.set("ops", "pagerduty", url=f"{place}pager", secret="r" * 32)
        await living.alerts.set("full", "waiting", 1, queue="q", notify=["ops"], quiet=0)
        job = await living.submit("nobody takes it", queue="q")
        assert await asyncio.wait_for(pager.tried.get(), 20) == "trigger"
        await living.backups.save(backup)
        flags = ["--listen", raft, "--http", http, "--data", str(tmp_path / "copy")]
        assert await asyncio.to_thread(main, ["restore", str(backup), "--", *flags]) == 0
        told = json.loads(capsys.readouterr().out)
        assert told["speak"] == "quorate tasks resume quorate.notify"
        async with (
            local_node(tmp_path / "copy", listen=raft, http=http) as other,
            Client(other) as copy,
        ):
            await copy.jobs.cancel(job.id)
            while (await copy.alerts.get("full")).open:
                pass  # each request paces the loop
            (warning,) = [
                text
                for text in (await copy.transport.json("GET", "/v1/cluster"))["warnings"]
                if "alert notifications are paused" in text
            ]
            assert f"`{told['speak']}`" in warning
            assert pager.tried.empty()
            assert len(pager.open) == 1
            await copy.task_names.resume("quorate.notify")
            assert await asyncio.wait_for(pager.tried.get(), 20) == "resolve"
            assert pager.open == set()
