"""Tests that the demo and the sidecar example run as the README shows."""

import sys
from pathlib import Path

import aiohttp
import pytest

from chaos.live import demo
from chaos.live.processes import ROOT, Child, LocalCluster, free_ports

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]


async def test_the_demo_passes_all_its_checks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = await demo.run(tmp_path / "d")
    story = capsys.readouterr().out
    assert code == 0, story
    assert "Every check held" in story
    assert "NOT" not in story


async def test_a_service_with_a_node_inside(tmp_path: Path) -> None:
    service, http, raft = free_ports(3)
    env = {
        "SIDECAR_PORT": str(service),
        "QUORATE_HTTP": f"127.0.0.1:{http}",
        "QUORATE_LISTEN": f"127.0.0.1:{raft}",
        "QUORATE_DATA": str(tmp_path / "data"),
    }
    argv = [sys.executable, str(ROOT / "examples" / "sidecar.py")]
    child = Child("sidecar", argv, tmp_path, env)
    await child.start()
    try:
        async with aiohttp.ClientSession() as session:

            async def answers() -> bool:
                if not child.is_running:
                    raise RuntimeError(child.log_text())
                try:
                    # The service opens its own port after the node has started.
                    (await session.get(f"http://127.0.0.1:{service}/health")).release()
                    async with session.get(f"http://127.0.0.1:{http}/v1/workers") as response:
                        return bool((await response.json()).get("items"))
                except aiohttp.ClientError:
                    return False

            await LocalCluster(tmp_path, nodes=1).until(answers, "the service to be up")
            jobs = set()
            for _ in range(2):
                url = f"http://127.0.0.1:{service}/orders/42"
                async with session.post(url) as response:
                    answer = await response.json()
                    assert answer["result"] == "order 42 shipped at attempt 1"
                    jobs.add(answer["job"])
            assert len(jobs) == 1  # The key makes the second order the same job.
    finally:
        assert await child.stop() == 0, child.log_text()
